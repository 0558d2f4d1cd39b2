"""Parses runtimes, merges one into a job's spec, and finds the overrides that it does not allow.

The operator and the SDK both use it. Overrides are found by comparing the merged template with the runtime's, so it
does not matter which of the job's fields makes a change.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from disttrain_contract import labels, names
from disttrain_operator.core.model import Runtime, RuntimeProblem, RuntimeRef
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.template import (
    CONTAINER_FIELDS,
    POD_FIELDS,
    build_user_template,
    check_template,
    merge_templates,
)

Raw = Mapping[str, Any]
Path = tuple[str, ...]

MAX_TEMPLATE_SIZE = 32 * 1024
"""The limit on a template's JSON in characters. Every status write of every job carries it."""
MAX_TEMPLATE_DEPTH = 24
"""Twice the nesting of the deepest field of a pod. It keeps the recursive functions within Python's limit."""
_MAX_LISTED = 8
_TRAINER = ("template", "spec", "containers", names.CONTAINER)
_SHORT_NAMES: dict[tuple[str, ...], str] = {
    **{(*_TRAINER, name): name for name in CONTAINER_FIELDS},
    **{("template", "spec", name): name for name in POD_FIELDS},
    ("template", "sharedMemory"): "sharedMemory",
}
"""The short name of a setting, by its path in the template."""
_NAMED_LISTS = frozenset({"containers", "initContainers", "env", "volumes", "volumeMounts"})


def parse_ref(spec: Raw) -> RuntimeRef | None:
    """Return a job's `spec.runtimeRef`, or None if it has none."""
    return _read_ref(raw.obj(spec, "runtimeRef"))


def _read_ref(data: Raw) -> RuntimeRef | None:
    kind = raw.text(data, "kind") or labels.CLUSTER_RUNTIME
    name = raw.text(data, "name")
    return RuntimeRef(kind, name) if name is not None and kind in labels.RUNTIME_PLURALS else None


def parse_runtime(obj: Raw) -> Runtime | RuntimeProblem:
    """Parse a TrainRuntime or a ClusterTrainRuntime, or return why no job can use it."""
    meta = raw.obj(obj, "metadata")
    spec = raw.obj(obj, "spec")
    ref = RuntimeRef(raw.text(obj, "kind") or "", raw.text(meta, "name") or "")
    template = raw.obj(spec, "template")
    if raw.is_deeper_than(template, MAX_TEMPLATE_DEPTH):
        return RuntimeProblem(f"{ref.describe()} has a template that is nested too deeply to describe a pod")
    text = json.dumps(template, separators=(",", ":"), sort_keys=True)
    if len(text) > MAX_TEMPLATE_SIZE:
        return RuntimeProblem(
            f"{ref.describe()} has a template of more than {MAX_TEMPLATE_SIZE // 1024} KiB as JSON. Move long values "
            "into a ConfigMap"
        )
    try:
        check_template(spec)
    except SpecError as error:
        return RuntimeProblem(f"{ref.describe()} is invalid: {error}")
    generation = raw.integer(meta, "generation") or 0
    return Runtime(ref=ref, generation=generation, template=text, allowed_overrides=_read_overrides(spec))


def _read_overrides(data: Raw) -> tuple[str, ...]:
    return tuple(entry for entry in raw.items(data, "allowedOverrides") if isinstance(entry, str))


def to_wire(runtime: Runtime) -> dict[str, Any]:
    """Return the JSON of `status.runtime`."""
    return {
        "kind": runtime.ref.kind,
        "name": runtime.ref.name,
        "generation": runtime.generation,
        "template": runtime.template,
        "allowedOverrides": list(runtime.allowed_overrides),
    }


def from_wire(data: Raw) -> Runtime | None:
    """Parse `status.runtime`, or return None if it is absent or incomplete. Jobs share equal templates in memory."""
    ref = _read_ref(data)
    template = raw.text(data, "template")
    if ref is None or template is None:
        return None
    generation = raw.integer(data, "generation") or 0
    return Runtime(
        ref=ref, generation=generation, template=sys.intern(template), allowed_overrides=_read_overrides(data)
    )


def apply_runtime(spec: Raw, runtime: Runtime) -> dict[str, Any]:
    """Return a job's spec whose template starts from the runtime's."""
    return {**spec, "template": merge_templates(json.loads(runtime.template), raw.obj(spec, "template"))}


def describe_forbidden_overrides(spec: Raw, runtime: Runtime) -> str | None:
    """Return a message if a job's spec changes settings that the runtime does not allow it to, and otherwise None."""
    before = _collect_settings({"template": json.loads(runtime.template)})
    after = _collect_settings(apply_runtime(spec, runtime))
    allowed = {*runtime.allowed_overrides, *(() if (*_TRAINER, "image") in before else ("image",))}
    allowed |= {"volumeMounts"} if "volumes" in allowed else set()
    changed = (path for path in before.keys() | after.keys() if before.get(path) != after.get(path))
    forbidden = sorted({_shorten(path) for path in changed if not _is_allowed(path, allowed)})
    if not forbidden:
        return None
    listed = ", ".join(".".join(path)[:200] for path in forbidden[:_MAX_LISTED])
    more = f" and {len(forbidden) - _MAX_LISTED} more" if len(forbidden) > _MAX_LISTED else ""
    return (
        f"{runtime.ref.describe()} does not allow a job to set {listed}{more}. It allows "
        f"{', '.join(sorted(allowed))[:1000] or 'no overrides'}. Remove the settings, or ask an administrator to "
        "extend the runtime's allowedOverrides"
    )


def _collect_settings(spec: Raw) -> dict[Path, list[Any]]:
    """Return the values of a spec's pod settings by path. A name that occurs twice in a list has two."""
    template = build_user_template(spec)
    if (size := spec.get("sharedMemory")) is not None:
        template["sharedMemory"] = size
    settings: dict[Path, list[Any]] = {}
    for path, value in _list_settings(template, ("template",)):
        settings.setdefault(path, []).append(value)
    return settings


def _list_settings(value: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    """Yield the leaves of a template. Variables, volumes and mounts count as one, and quantities as their text."""
    if isinstance(value, Mapping) and not (len(path) > 1 and path[-2] in ("env", "volumes", "volumeMounts")):
        for name, inner in value.items():
            yield from _list_settings(inner, (*path, str(name)))
    elif isinstance(value, list) and path[-1] in _NAMED_LISTS:
        for item in value:
            yield from _list_settings(item, (*path, str(item.get("name")) if isinstance(item, Mapping) else ""))
    elif value != []:
        yield path, str(value) if "resources" in path and isinstance(value, int | float) else value


def _shorten(path: Path) -> Path:
    """Return a path with its short name if it has one, such as `env.A`."""
    prefix = next((prefix for prefix in _SHORT_NAMES if path[: len(prefix)] == prefix), None)
    return path if prefix is None else (_SHORT_NAMES[prefix], *path[len(prefix) :])


def _is_allowed(path: Path, allowed: set[str]) -> bool:
    return any(
        ".".join(form[:length]) in allowed for form in (path, _shorten(path)) for length in range(1, len(form) + 1)
    )
