"""Merges the layers of a job's pod template: a runtime, `spec.template` and the short fields.

The result is the user's template. `pod.build_template` adds disttrain's own fields. Templates are stored without
a schema, so merging tolerates any JSON, and `check_template` rejects the templates that the other modules could not
handle.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any

from disttrain_contract import names
from disttrain_operator.core.template import PodTemplate
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.errors import SpecError

Raw = Mapping[str, Any]

CONTAINER_FIELDS = ("image", "resources", "env", "envFrom", "volumeMounts")
"""The short fields that set the field of the same name in the trainer container."""
POD_FIELDS = ("volumes", "nodeSelector", "tolerations", "priorityClassName")
"""The short fields that set the field of the same name in the pod spec."""
TEMPLATE_PATH = "spec.template.spec"

_CONTAINER_LISTS = ("containers", "initContainers")
_MERGE_KEYS = {"volumeMounts": "mountPath"} | dict.fromkeys(
    (*_CONTAINER_LISTS, "env", "volumes", "imagePullSecrets", "resourceClaims", "claims"), "name"
)
_APPENDED_LISTS = frozenset({"tolerations", "envFrom"})

_SECURITY_SHAPE = {
    "runAsUser": int,
    "runAsNonRoot": bool,
    "privileged": bool,
    "capabilities": {"add": [str], "drop": [str]},
}
_CONTAINER_SHAPE = {
    "name": str,
    "image": str,
    "env": [{"name": str, "value": str}],
    "envFrom": [{}],
    "resources": {"requests": {}, "limits": {}},
    "volumeMounts": [{"name": str, "mountPath": str}],
    "securityContext": _SECURITY_SHAPE,
}
_SHAPE = {
    "containers": [_CONTAINER_SHAPE],
    "initContainers": [_CONTAINER_SHAPE],
    "volumes": [{"name": str}],
    "imagePullSecrets": [{"name": str}],
    "tolerations": [{}],
    "nodeSelector": {},
    "affinity": {
        "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{}]},
        "podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{}]},
    },
    "securityContext": _SECURITY_SHAPE,
    "terminationGracePeriodSeconds": int,
}
"""The types of the fields that disttrain reads or extends."""
_TYPE_NAMES = {dict: "an object", list: "a list", str: "a string", int: "an integer", bool: "true or false"}


def merge_templates(base: Raw, overlay: Raw) -> dict[str, Any]:
    """Return a copy of `base` with `overlay` applied. A null counts as an absent field.

    Objects are merged field by field, and containers by name. A variable, volume, mount, pull secret or claim replaces
    the one with the same name or mount path. Tolerations and `envFrom` are appended. Other lists are replaced.
    """
    merged: dict[str, Any] = _merge(_copy(base), _copy(overlay))
    return merged


def build_user_template(spec: Raw) -> dict[str, Any]:
    """Return `spec.template` with the short fields applied. It is a copy, which the caller may modify."""
    trainer = {"name": names.CONTAINER} | {name: spec.get(name) for name in CONTAINER_FIELDS}
    pod = {"containers": [trainer]} | {name: spec.get(name) for name in POD_FIELDS}
    return merge_templates(raw.obj(spec, "template"), {"spec": pod})


def parse_template(spec: Raw) -> PodTemplate:
    """Merge the layers of a job's spec, which need not be valid."""
    type_error = None
    try:
        check_template(spec)
    except SpecError as error:
        type_error = error.field, error.problem
    merged = build_user_template(spec)
    size = spec.get("sharedMemory")
    return PodTemplate(
        labels=raw.strings(raw.obj(merged, "metadata"), "labels"),
        annotations=raw.strings(raw.obj(merged, "metadata"), "annotations"),
        spec=merged["spec"],
        shared_memory=str(size) if isinstance(size, str | int) else None,
        type_error=type_error,
    )


def build_user_pod_spec(spec: Raw) -> Raw:
    """Return the pod spec of `build_user_template`."""
    return raw.obj(build_user_template(spec), "spec")


def get_trainer(pod_spec: Raw) -> Raw:
    """Return the trainer container, or an empty mapping."""
    return next((c for c in raw.objects(pod_spec, "containers") if c.get("name") == names.CONTAINER), {})


def list_containers(pod_spec: Raw) -> Iterator[Raw]:
    """Yield the containers and the init containers."""
    for kind in _CONTAINER_LISTS:
        yield from raw.objects(pod_spec, kind)


def sum_requests(template: PodTemplate) -> dict[str, Decimal]:
    """Return the least that a worker pod requests. Init containers and the cluster's defaults can add to it."""
    total: dict[str, Decimal] = {}
    for container in template.containers:
        for name, amount in quantity.parse_amounts({**container.limits, **container.requests}).items():
            total[name] = total.get(name, 0) + amount
    return total


def list_mounts(spec: Raw) -> list[tuple[Raw, Raw]]:
    """Return each mount that a job's spec gives the trainer, with its volume or an empty mapping."""
    pod = build_user_pod_spec(spec)
    volumes = {raw.text(volume, "name"): volume for volume in raw.objects(pod, "volumes")}
    return [
        (mount, volumes.get(raw.text(mount, "name"), {})) for mount in raw.objects(get_trainer(pod), "volumeMounts")
    ]


def fill_short_fields(spec: Raw) -> dict[str, Any]:
    """Return the spec with each short field set to its effective value, whichever layer that comes from.

    The result is for reading. Its template still has the same values.
    """
    pod = build_user_pod_spec(spec)
    trainer = get_trainer(pod)
    values = {name: trainer.get(name) for name in CONTAINER_FIELDS} | {name: pod.get(name) for name in POD_FIELDS}
    return {**spec, **{name: value for name, value in values.items() if value is not None}}


def check_template(spec: Raw) -> None:
    """Check the types of the fields of `spec.template` that disttrain reads. The API server checks the rest.

    Raises:
        SpecError: A field has the wrong type.
    """
    _check_shape(raw.obj(spec, "template").get("spec"), _SHAPE, TEMPLATE_PATH)


def _check_shape(value: Any, shape: Any, path: str) -> None:
    if value is None:
        return
    kind: Any = shape if isinstance(shape, type) else type(shape)
    if type(value) is not kind:
        hint = ". Put the value in quotes" if kind is str and isinstance(value, int | float) else ""
        raise SpecError(path, f"must be {_TYPE_NAMES[kind]}{hint}")
    if isinstance(shape, dict):
        for name, inner in shape.items():
            _check_shape(value.get(name), inner, f"{path}.{name}")
    elif isinstance(shape, list):
        for i, item in enumerate(value):
            if item is None:
                raise SpecError(f"{path}[{i}]", "is empty. Remove the entry")
            _check_shape(item, shape[0], f"{path}[{i}]")


def _copy(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _copy(inner) for name, inner in value.items() if inner is not None}
    return [_copy(item) for item in value] if isinstance(value, list) else value


def _merge(base: Any, overlay: Any, field: str = "") -> Any:
    if isinstance(base, dict) and isinstance(overlay, dict):
        return base | {name: _merge(base.get(name), value, name) for name, value in overlay.items()}
    if isinstance(base, list) and isinstance(overlay, list):
        if field in _MERGE_KEYS:
            return _merge_list(base, overlay, field)
        if field in _APPENDED_LISTS:
            return [*base, *(item for item in overlay if item not in base)]
    return overlay


def _merge_list(base: list[Any], overlay: list[Any], field: str) -> list[Any]:
    """Replace entries in place and append the others. Duplicates within a layer remain for the API server to judge."""

    def get_key(item: Any) -> str | None:
        return raw.text(item, _MERGE_KEYS[field]) if isinstance(item, dict) else None

    merged = list(base)
    positions = {key: i for i, item in enumerate(base) if (key := get_key(item))}
    for item in overlay:
        position = positions.pop(get_key(item) or "", None)
        if position is None:
            merged.append(item)
        else:
            merged[position] = _merge(base[position], item) if field in _CONTAINER_LISTS else item
    return merged
