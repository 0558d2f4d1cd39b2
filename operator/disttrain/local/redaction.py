"""Removes the credentials from the objects that a local run stores. No API server limits who can read those."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from disttrain_contract.credentials import list_secret_arguments, list_secret_values, redact_arguments, redact_text


def redact_spec(obj: Mapping[str, Any], job: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job or one of its pods without the credentials in its spec, and without those of the job's."""
    spec = job.get("spec") or {}
    literal = {variable["name"]: variable.get("value") or "" for variable in spec.get("env") or ()}
    command = [*(spec.get("command") or ()), *(spec.get("args") or ())]
    # A pod has the command inside the JSON of a variable, where an option and its value are not recognized.
    secrets = [*list_secret_values(literal), *list_secret_arguments(command)]

    def visit(value: Any, key: str) -> Any:
        match value:
            case {"name": str(name), "value": str(text)} if key == "env":
                return {**value, "value": text and redact_text(text, name, secrets)}
            case dict():
                return {name: visit(item, name) for name, item in value.items()}
            case list() if key in ("command", "args"):
                return [redact_text(word, "", secrets) for word in redact_arguments(value)]
            case list():
                return [visit(item, key) for item in value]
            case str():
                return redact_text(value)
            case _:
                return value

    return {**obj, "spec": visit(obj["spec"], "spec")} if "spec" in obj else dict(obj)
