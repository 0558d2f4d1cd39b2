"""Generate the CustomResourceDefinitions from the API models: structural schema, CEL rules and printer columns.

`python -m disttrain_api.crd [KIND]` prints the YAML, and `make crd` writes it to `crds/`. A test checks that the
committed files are up to date.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import yaml
from pydantic import BaseModel

from disttrain_api import job, schema
from disttrain_api.runtime import TrainRuntimeSpec
from disttrain_api.spec import DistTrainJobSpec
from disttrain_api.status import DistTrainJobStatus
from disttrain_contract import labels

Schema = dict[str, Any]

PRINTER_COLUMNS = (
    ("State", "string", ".status.state", 0),
    ("Workers", "string", ".status.workers.summary", 0),
    ("Step", "integer", ".status.progress.step", 0),
    ("Loss", "number", ".status.progress.loss", 0),
    ("Recoveries", "integer", ".status.recovery.count", 0),
    ("Age", "date", ".metadata.creationTimestamp", 0),
    ("Problems", "string", ".status.problems", 0),
    ("Checkpoint", "integer", ".status.checkpoint.lastCommitted.step", 1),
    ("ETA", "integer", ".status.progress.etaSeconds", 1),
    ("Steps/s", "number", ".status.progress.stepsPerSecond", 1),
    ("Integration", "string", ".status.instrumentation.integration", 1),
    ("Recovery", "string", ".status.instrumentation.recovery", 1),
    ("Starts", "integer", ".status.incarnation", 1),
)
UNSUPPORTED_KEYWORDS = frozenset({"title", "const", "$defs", "additionalProperties"})


class SchemaError(Exception):
    """A model uses a type that a Kubernetes structural schema cannot express."""


def structural(model: type[BaseModel], path: str = "") -> Schema:
    """Return the structural OpenAPI v3 schema of a model, with references inlined and markers translated.

    Args:
        model: The API model.
        path: The model's path in the object, such as `spec`. It prefixes field names in validation messages.
    """
    raw = model.model_json_schema(by_alias=True, mode="validation")
    return _convert_node(raw, raw.get("$defs", {}), path)


def _convert_node(raw: Schema, defs: Schema, path: str) -> Schema:
    raw = _resolve(raw, defs)
    if raw.get("x-kubernetes-int-or-string"):
        # Kubernetes requires this exact anyOf for a value that may be an integer or a string.
        keywords = {k: raw[k] for k in ("description", "pattern", "maxLength") if k in raw}
        return keywords | {"x-kubernetes-int-or-string": True, "anyOf": [{"type": "integer"}, {"type": "string"}]}
    node = {
        k: v
        for k, v in raw.items()
        if k not in UNSUPPORTED_KEYWORDS
        and not k.startswith("x-disttrain-")
        and k not in ("anyOf", "properties", "items")
    }
    if "const" in raw:
        node["enum"] = [raw["const"]]
    for bound in ("Minimum", "Maximum"):  # JSON Schema 2020 uses numbers here, OpenAPI 3.0 booleans.
        if (limit := node.pop(f"exclusive{bound}", None)) is not None:
            node |= {bound.lower(): limit, f"exclusive{bound}": True}
    if "properties" in raw:
        node["properties"] = {
            name: _convert_node(child, defs, f"{path}.{name}") for name, child in raw["properties"].items()
        }
        if cel_rules := [*node.get(schema.RULES, []), *_field_rules(raw, defs, path)]:
            node[schema.RULES] = cel_rules
    if "items" in raw:
        node["items"] = _convert_node(raw["items"], defs, f"{path}[]")
    if isinstance(values := raw.get("additionalProperties"), dict):
        node["additionalProperties"] = _convert_node(values, defs, f"{path}{{}}")
    return node


def _resolve(raw: Schema, defs: Schema) -> Schema:
    """Inline references and unwrap optionals. Keywords of the field override the keywords of its type."""
    if "$ref" in raw:
        target = defs[raw["$ref"].rsplit("/", 1)[1]]
        return _resolve({**target, **{k: v for k, v in raw.items() if k != "$ref"}}, defs)
    if "anyOf" in raw:
        branches = [b for b in raw["anyOf"] if b.get("type") != "null"]
        rest = {k: v for k, v in raw.items() if k != "anyOf" and not (k == "default" and v is None)}
        if len(branches) == 1:
            return _resolve({**branches[0], **rest}, defs)
        if {b.get("type") for b in branches} == {"integer", "string"}:
            return {**rest, "x-kubernetes-int-or-string": True, **_string_pattern(branches)}
        raise SchemaError(f"a structural schema cannot express this union: {raw['anyOf']}")
    return {k: v for k, v in raw.items() if not (k == "default" and v is None)}


def _string_pattern(branches: list[Schema]) -> Schema:
    """Return a pattern for the strings that `int | Literal[...]` allows. Patterns do not apply to integers."""
    values = [b.get("const") or "|".join(b.get("enum", [])) for b in branches if b.get("type") == "string"]
    return {"pattern": f"^({values[0]})$"} if values and values[0] else {}


def _field_rules(raw: Schema, defs: Schema, path: str) -> Iterator[Schema]:
    """Yield the rules for the markers on an object's fields.

    They are attached to the object, because Kubernetes does not evaluate the rules of an absent field.
    """
    for name, child in raw["properties"].items():
        field_path = f"{path}.{name}".lstrip(".")
        if marker := child.get(schema.EDITABLE):
            yield _suspension_rule(name, marker if isinstance(marker, str) else None)
        elif child.get(schema.IMMUTABLE):
            yield _immutability_rule(name, field_path)
        elif name not in raw.get("required", ()):
            yield from _nested_immutability_rules(name, field_path, _resolve(child, defs))


def _nested_immutability_rules(name: str, path: str, optional: Schema) -> Iterator[Schema]:
    """Keep an immutable field from being added or removed with its optional parent, whose own rules then do not run."""
    for field, child in optional.get("properties", {}).items():
        if child.get(schema.IMMUTABLE) is True:
            new, old = (f"(has({root}.{name}) && has({root}.{name}.{field}))" for root in ("self", "oldSelf"))
            rule = _immutability_rule(field, f"{path}.{field}")
            yield rule | {"rule": f"has(self.{name}) == has(oldSelf.{name}) || {new} == {old}", "fieldPath": f".{name}"}


def _immutability_rule(name: str, field_path: str) -> Schema:
    """Return the rule that makes a field immutable."""
    return {
        "rule": _is_unchanged(name),
        "message": f"{field_path} cannot be changed after creation. Delete the job and apply it again; "
        "its checkpoints are kept (see spec.checkpoint.resume), unless it has whenDeleted: Delete.",
        "fieldPath": f".{name}",
    }


def _is_unchanged(name: str, new: str = "self", old: str = "oldSelf") -> str:
    return f"has({new}.{name}) == has({old}.{name}) && (!has({new}.{name}) || {new}.{name} == {old}.{name})"


def _suspension_rule(name: str, without: str | None) -> Schema:
    """Return the rule that lets a field of the spec change only while the job is suspended or `without` is set."""
    exception = f"has(self.{without}) || " if without else ""
    return {
        "rule": f"{exception}oldSelf.suspend || ({_is_unchanged(name)})",
        "message": f"spec.{name} can be changed only while the job is suspended"
        f"{f' or has spec.{without}' if without else ''}. Set spec.suspend to true, change the field, and resume the "
        "job. If it has finished, delete it and create it again.",
        "fieldPath": f".{name}",
    }


def _fixed_size_rule() -> Schema:
    """Return the rule that refuses to resize a job whose ranks have reported that they cannot resume after that."""
    fixed = "oldSelf.status.instrumentation.fixedWorkers"
    return {
        "rule": f"!has(oldSelf.status) || !has(oldSelf.status.instrumentation) || !has({fixed}) || "
        f"(self.spec.workers in [oldSelf.spec.workers, {fixed}] && "
        f"{_is_unchanged('processesPerWorker', 'self.spec', 'oldSelf.spec')})",
        "message": "spec.workers and spec.processesPerWorker cannot be changed, because the job needs the same "
        "number of ranks to resume, as with DeepSpeed ZeRO or with a loop that is sharded. "
        "For another size, export the model and start a new job.",
    }


def _global_batch_rule() -> Schema:
    """Return the rule that refuses a number of workers with which a script could not keep its global batch."""
    counts = "oldSelf.status.instrumentation.workerCounts"

    def allows_change(job: str) -> str:
        field = f"{job}.spec.recovery.allowBatchChange"
        return f"(has({job}.spec.recovery) && has({field}) && {field})"

    return {
        "rule": f"!has(oldSelf.status) || !has(oldSelf.status.instrumentation) || !has({counts}) || "
        f"{allows_change('self')} || self.spec.workers in {counts} || "
        f"(self.spec.workers == oldSelf.spec.workers && !{allows_change('oldSelf')})",
        "message": "spec.workers must be one of status.instrumentation.workerCounts, because any other number would "
        "change the global batch. To accept that, set spec.recovery.allowBatchChange.",
    }


def _suspension_observed_rule() -> Schema:
    """Return the rule that delays edits until the operator has seen the suspension.

    Otherwise a job could be suspended, edited and resumed unnoticed, and its pods would differ from each other.
    """
    fields = DistTrainJobSpec.model_json_schema(by_alias=True)["properties"]
    unchanged = (
        f"({f'has(self.spec.{marker}) || ' if isinstance(marker, str) else ''}"
        f"{_is_unchanged(name, 'self.spec', 'oldSelf.spec')})"
        for name, field in fields.items()
        if (marker := field.get(schema.EDITABLE))
    )
    return {
        "rule": "!oldSelf.spec.suspend || !has(oldSelf.status) || !has(oldSelf.status.incarnation) || "
        "oldSelf.status.incarnation == 0 || (has(oldSelf.status.state) && oldSelf.status.state in "
        f"['Suspending', 'Suspended']) || ({' && '.join(unchanged)})",
        "message": "the job can be edited only in the state Suspending or Suspended. Wait until `kubectl get dtj` "
        "shows one of them. If the job has finished, delete it and create it again.",
    }


def _update_rules() -> Iterator[Schema]:
    """Yield the rules that refuse new code for a job that cannot continue with it."""
    fields = ("source", "revision", "command", "args", "pip")
    unchanged = " && ".join(_is_unchanged(name, "self.spec", "oldSelf.spec") for name in fields)
    recreate = (
        "Delete the job and apply it again; its checkpoints are kept (see spec.checkpoint.resume), unless it has "
        "whenDeleted: Delete."
    )
    requirements = {
        "has(self.spec.checkpoint) && has(self.spec.checkpoint.volume)": (
            f"in a job without spec.checkpoint.volume. {recreate}"
        ),
        "!has(self.spec.strategy) || !has(self.spec.strategy.privacy)": f"in a job with strategy.privacy. {recreate}",
        "!has(oldSelf.status) || !has(oldSelf.status.completionTime)": f"after the job has finished. {recreate}",
        "!has(oldSelf.status) || !has(oldSelf.status.outputs) || has(oldSelf.status.completionTime)": (
            f"while the outputs of the finished program are uploaded. {recreate}"
        ),
        # An operator that has not recorded the present code could not tell that it has changed.
        "!has(oldSelf.status) || !has(oldSelf.status.incarnation) || oldSelf.status.incarnation == 0 || "
        "has(oldSelf.status.completionTime) || "
        "(has(oldSelf.status.revision) && has(oldSelf.status.revision.programDigest))": (
            "until the operator has set status.revision. Upgrade the operator, or wait until it is running."
        ),
    }
    for requirement, problem in requirements.items():
        yield {
            "rule": f"({requirement}) || ({unchanged})",
            "message": f"spec.source, spec.revision, spec.command, spec.args and spec.pip cannot be changed {problem}",
        }
    yield {
        "rule": "has(self.spec.source) == has(oldSelf.spec.source)",
        "message": f"spec.source cannot be added or removed, because it sets the working directory. {recreate}",
    }


def crd() -> Schema:
    """Return the CustomResourceDefinition."""
    spec = structural(DistTrainJobSpec, "spec")
    # kstatus takes an object without a status for ready, so Helm and Flux would not wait for a new job.
    status = structural(DistTrainJobStatus, "status") | {"default": {"observedGeneration": 0}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{labels.PLURAL}.{labels.GROUP}"},
        "spec": {
            "group": labels.GROUP,
            "scope": "Namespaced",
            "names": {
                "kind": labels.KIND, "listKind": f"{labels.KIND}List", "plural": labels.PLURAL,
                "singular": labels.SINGULAR, "shortNames": [labels.SHORT_NAME], "categories": ["all"],
            },
            "versions": [
                {
                    "name": labels.VERSION, "served": True, "storage": True,
                    # A PodDisruptionBudget with maxUnavailable or a percentage allows no eviction unless the pods'
                    # owner has the scale subresource.
                    "subresources": {
                        "status": {},
                        "scale": {
                            "specReplicasPath": ".spec.workers",
                            "statusReplicasPath": ".status.workers.ready",
                            "labelSelectorPath": ".status.selector",
                        },
                    },
                    "additionalPrinterColumns": [_printer_column(*c) for c in PRINTER_COLUMNS],
                    "schema": {"openAPIV3Schema": _root_schema(spec, status)},
                }
            ],
        },
    }  # fmt: skip


def runtime_crd(kind: str) -> Schema:
    """Return the CustomResourceDefinition of TrainRuntime or of ClusterTrainRuntime."""
    plural = labels.RUNTIME_PLURALS[kind]
    is_namespaced = kind == labels.RUNTIME
    root = {
        "type": "object",
        "description": f"{kind} is a pod template for the DistTrainJobs of "
        f"{'one namespace' if is_namespaced else 'all namespaces'}.",
        "required": ["spec"],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"type": "object"},
            "spec": structural(TrainRuntimeSpec, "spec"),
        },
    }
    columns = (
        ("Image", "string", '.spec.template.spec.containers[?(@.name=="trainer")].image', 0),
        ("Overrides", "string", ".spec.allowedOverrides", 0),
        ("Age", "date", ".metadata.creationTimestamp", 0),
    )
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{labels.GROUP}"},
        "spec": {
            "group": labels.GROUP,
            "scope": "Namespaced" if is_namespaced else "Cluster",
            "names": {"kind": kind, "listKind": f"{kind}List", "plural": plural, "singular": kind.lower()},
            "versions": [
                {
                    "name": labels.VERSION, "served": True, "storage": True,
                    "additionalPrinterColumns": [_printer_column(*c) for c in columns],
                    "schema": {"openAPIV3Schema": root},
                }
            ],
        },
    }  # fmt: skip


def _root_schema(spec: Schema, status: Schema) -> Schema:
    return {
        "type": "object",
        "description": job.DistTrainJob.__doc__,
        "required": ["spec"],
        "properties": {
            "apiVersion": {"type": "string"},
            "kind": {"type": "string"},
            "metadata": {"type": "object"},
            "spec": spec,
            "status": status,
        },
        schema.RULES: [
            *(r.to_schema() for r in job.NAME_RULES),
            _suspension_observed_rule(),
            _fixed_size_rule(),
            _global_batch_rule(),
            *_update_rules(),
        ],
    }


def _printer_column(name: str, kind: str, path: str, priority: int) -> Schema:
    column = {"name": name, "type": kind, "jsonPath": path}
    return column | ({"priority": priority} if priority else {})


HEADER = "# Generated by `make crd` from the models in operator/disttrain_api. Do not edit.\n"


def crd_yaml(kind: str = labels.KIND) -> str:
    """Return the contents of a kind's file in `crds/`."""
    return HEADER + yaml.safe_dump(crd() if kind == labels.KIND else runtime_crd(kind), sort_keys=False, width=120)


if __name__ == "__main__":
    print(crd_yaml(*sys.argv[1:]), end="")
