"""Render the DistTrainJob reference from the CRD, with one section for each object in its schema."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from dev.docs.markup import escape_text, format_table, join_blocks, make_anchor

Schema = dict[str, Any]

INTRODUCTION = """\
# DistTrainJob

A job has `apiVersion: {api_version}` and `kind: DistTrainJob`. Its short name is `dtj`.
`kubectl explain dtj.spec` shows these descriptions from your cluster, and `disttrain explain -f job.yaml`
[checks a job](../jobs.md), including the rules that relate several fields.

To change an *immutable* field, or anything inside it, delete the job and apply it again."""
STANDARD_OBJECTS = frozenset({"affinity"})
"""Objects that are the same as in a pod spec, whose fields the Kubernetes documentation describes."""
RUNTIME_INTRODUCTION = """\
# TrainRuntime and ClusterTrainRuntime

A `TrainRuntime` serves the jobs of its namespace, and a `ClusterTrainRuntime` those of all namespaces. See
[Runtimes](../admin/tenants.md#runtimes)."""


def render_page(definition: Schema) -> str:
    """Return the page for a CustomResourceDefinition."""
    (version,) = definition["spec"]["versions"]
    root = version["schema"]["openAPIV3Schema"]["properties"]
    introduction = INTRODUCTION.format(api_version=f"{definition['spec']['group']}/{version['name']}")
    return join_blocks([introduction, *_render_object("spec", root["spec"]), *_render_object("status", root["status"])])


def render_runtime_page(definition: Schema) -> str:
    """Return the page for the CustomResourceDefinition of a runtime. Both kinds have the same fields."""
    (version,) = definition["spec"]["versions"]
    spec = version["schema"]["openAPIV3Schema"]["properties"]["spec"]
    return join_blocks([RUNTIME_INTRODUCTION, *_render_object("spec", spec)])


def _render_object(path: str, schema: Schema) -> Iterator[str]:
    yield f"{'###' if '.' in path else '##'} {path}"
    yield escape_text(schema.get("description", ""))
    rows = []
    children = []
    for name, field in schema["properties"].items():
        kind = _describe_type(field)
        item = field.get("items", field)
        if "properties" in item and name not in STANDARD_OBJECTS:
            child = f"{path}.{name}{'[]' if 'items' in field else ''}"
            kind = f"[{kind}]({make_anchor(child)})"
            children.append((child, item))
        sentences = [escape_text(field.get("description", "")), *_list_constraints(name, schema)]
        rows.append((f"`{name}`", kind, " ".join(sentences)))
    yield format_table(("Field", "Type", "Description"), rows)
    for child, item in children:
        yield from _render_object(child, item)


def _describe_type(field: Schema) -> str:
    if field.get("x-kubernetes-int-or-string"):
        return "integer or string"
    if "type" not in field and "pattern" in field:
        return "number or string"
    if "items" in field:
        return f"list of {_describe_type(field['items'])}"
    if "additionalProperties" in field:
        return f"map of {_describe_type(field['additionalProperties'])}"
    return str(field.get("type", "any"))


def _list_constraints(name: str, parent: Schema) -> Iterator[str]:
    """Yield a sentence for each thing that the schema requires of a field."""
    field = parent["properties"][name]
    if name in parent.get("required", ()):
        yield "**Required.**"
    if choices := field.get("items", field).get("enum"):
        yield f"Values: {', '.join(f'`{choice}`' for choice in choices if choice != '')}."
    if "default" in field and field.get("type") != "object":
        default = field["default"]
        yield f"Default: `{default if isinstance(default, str) else json.dumps(default)}`."
    # The models attach the rules for their markers to the parent. See `disttrain_api.crd`.
    for rule in parent.get("x-kubernetes-validations", ()):
        if rule.get("fieldPath") != f".{name}":
            continue
        subject, is_immutable, rest = rule["message"].partition(" cannot be changed after creation")
        if is_immutable and subject.endswith(f".{name}"):
            yield f"*Immutable{rest.partition('. ')[0]}.*"
        elif condition := rule["message"].partition(" can be changed only while ")[2]:
            yield f"*Can be changed only while {condition.partition('. ')[0]}.*"
