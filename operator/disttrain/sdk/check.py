"""Validate a job offline, with the same result that the API server would give.

Validation has two stages. The pydantic models check types, ranges and unknown fields. If they find no error, the CRD's
CEL rules are evaluated on the object with its defaults applied. `cli.explain` and `sdk.tune.search` call `check`,
and `cli.main` calls `add_suggestion` to add spelling suggestions to the API server's errors.
"""

from __future__ import annotations

import copy
import difflib
import re
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import chain, islice
from typing import Any

from disttrain.sdk.errors import FieldError
from disttrain.sdk.field_errors import MAX_ERRORS, UNKNOWN, describe_errors, reword_server_error
from disttrain.sdk.user_files import shorten

Schema = Mapping[str, Any]
RULES = "x-kubernetes-validations"
_MAX_KEY_LENGTH = 253 + 1 + 63
_DNS_LABEL = "[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_KEY = re.compile(rf"((?=.{{1,253}}/){_DNS_LABEL}(\.{_DNS_LABEL})*/)?[A-Za-z0-9]([-A-Za-z0-9_.]{{0,61}}[A-Za-z0-9])?")


def check(manifest: Mapping[str, Any]) -> list[FieldError]:
    """Return the validation errors of a manifest, or an empty list if it is valid."""
    cleaned: dict[str, Any] = without_nulls(manifest)
    if errors := _check_models(cleaned):
        return errors
    nulls = _find_unknown_nulls(manifest["spec"], _schema()["properties"]["spec"], "spec")
    return list(islice(chain(_check_keys(cleaned["metadata"]), nulls, _check_rules(cleaned)), MAX_ERRORS))


def _check_keys(metadata: Mapping[str, Any]) -> Iterator[FieldError]:
    for kind in ("labels", "annotations"):
        for key in metadata.get(kind, ()):
            if len(key) > _MAX_KEY_LENGTH or not _KEY.fullmatch(key if kind == "labels" else key.lower()):
                yield FieldError(
                    f"metadata.{kind}", f"{shorten(repr(key))} is not a valid key, such as team or example.com/team"
                )


def _find_unknown_nulls(value: Any, schema: Schema, path: str) -> Iterator[FieldError]:
    """Yield the unknown fields that the models have not seen, because their value is null."""
    if isinstance(value, list):
        for i, item in enumerate(value):
            yield from _find_unknown_nulls(item, schema.get("items", {}), f"{path}[{i}]")
    elif isinstance(value, Mapping) and "properties" in schema:
        for name, inner in value.items():
            if name in schema["properties"]:
                yield from _find_unknown_nulls(inner, schema["properties"][name], f"{path}.{name}")
            elif inner is None and not schema.get("x-kubernetes-preserve-unknown-fields"):
                yield add_suggestion(FieldError(f"{path}.{shorten(name)}", UNKNOWN))


def check_runtime_schema(manifest: Mapping[str, Any]) -> list[FieldError]:
    """Return the errors for which the API server would reject the spec of a runtime."""
    from pydantic import ValidationError

    from disttrain_api.crd import structural
    from disttrain_api.runtime import TrainRuntimeSpec

    spec = without_nulls(manifest.get("spec"))
    try:
        TrainRuntimeSpec.model_validate(spec, strict=True)
    except ValidationError as invalid:
        return describe_errors(invalid.errors(include_url=False), ["spec"])
    return list(_evaluate_rules(spec, structural(TrainRuntimeSpec), "spec"))


def without_nulls(value: Any) -> Any:
    """Remove keys whose value is null, recursively, as the API server does."""
    if isinstance(value, Mapping):
        return {k: without_nulls(v) for k, v in value.items() if v is not None}
    return [without_nulls(item) for item in value] if isinstance(value, list) else value


def _check_models(manifest: Mapping[str, Any]) -> list[FieldError]:
    from pydantic import ValidationError

    from disttrain_api import DistTrainJob

    try:
        DistTrainJob.model_validate(manifest, strict=True, by_alias=True, by_name=False)
    except ValidationError as invalid:
        return [add_suggestion(error) for error in describe_errors(invalid.errors(include_url=False))]
    return []


def _check_rules(manifest: Mapping[str, Any]) -> list[FieldError]:
    return list(_evaluate_rules(with_defaults(manifest), _schema(), ""))


def with_defaults(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return the manifest with the schema's defaults applied, as the API server would store it."""
    result: dict[str, Any] = _apply_defaults(without_nulls(manifest), _schema())
    return result


@cache
def _schema() -> Schema:
    from disttrain_api.crd import crd

    result: Schema = crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    return result


def _apply_defaults(value: Any, schema: Schema) -> Any:
    """Apply the defaults of one schema node to a value, recursively."""
    if isinstance(value, Mapping):
        fields = schema.get("properties", {})
        full = {k: _apply_defaults(v, fields.get(k, schema.get("additionalProperties", {}))) for k, v in value.items()}
        for name, field in fields.items():
            if name not in full and "default" in field:
                full[name] = _apply_defaults(copy.deepcopy(field["default"]), field)
        return full
    if isinstance(value, list):
        return [_apply_defaults(item, schema.get("items", {})) for item in value]
    return value


def _evaluate_rules(value: Any, schema: Schema, path: str) -> Iterator[FieldError]:
    escaped = _escape_names(value, schema) if RULES in schema else None
    for rule in schema.get(RULES, ()):
        if "oldSelf" in rule["rule"]:
            continue  # Transition rules apply only to updates.
        if not _compile_rule(rule["rule"]).execute({"self": escaped}):
            yield FieldError((path + rule.get("fieldPath", "")).lstrip("."), rule["message"])
    if isinstance(value, Mapping):
        for name, field in value.items():
            inner = schema.get("properties", {}).get(name) or schema.get("additionalProperties")
            if isinstance(inner, Mapping):
                yield from _evaluate_rules(field, inner, f"{path}.{name}")
    elif isinstance(value, list):
        for i, item in enumerate(value):
            yield from _evaluate_rules(item, schema.get("items", {}), f"{path}[{i}]")


@cache
def _compile_rule(rule: str) -> Any:
    """Return a CEL program. Compiling it takes almost all the time of a check."""
    import cel

    return cel.compile(rule)


def _escape_names(value: Any, schema: Schema) -> Any:
    """Return a value as the API server presents it to CEL: with escaped field names and without unknown fields."""
    if isinstance(value, Mapping) and "properties" in schema:
        return {
            name.replace(".", "__dot__").replace("/", "__slash__"): _escape_names(value[name], field)
            for name, field in schema["properties"].items()
            if name in value
        }
    return [_escape_names(item, schema.get("items", {})) for item in value] if isinstance(value, list) else value


def add_suggestion(error: FieldError) -> FieldError:
    """Name the most similar valid field for an unknown one, and put the API server's patterns into words."""
    if error.message != UNKNOWN:
        return reword_server_error(error)
    if closest := _find_similar_field(error.field):
        return FieldError(error.field, f"{UNKNOWN}, did you mean {closest}?")
    return FieldError(error.field, f"{UNKNOWN}; delete it, or see the changelog if a new version has removed it")


def _find_similar_field(field: str) -> str:
    """Return the valid field closest to an unknown one (`spec.workers` for `spec.wrkers`), or an empty string."""
    *parents, name = field.split(".")
    node = _schema()
    for parent in parents:
        node = node.get("properties", {}).get(parent.partition("[")[0], {})
        node = node.get("items", node) if "[" in parent else node
    closest = difflib.get_close_matches(name, node.get("properties", {}), n=1)
    return ".".join((*parents, closest[0])) if closest else ""
