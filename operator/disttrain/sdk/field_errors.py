"""Words the errors of pydantic and of the API server for people: no regular expressions, and no huge values."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from disttrain.sdk.errors import FieldError
from disttrain.sdk.user_files import shorten
from disttrain_api.artifacts import INPUT_PATTERN
from disttrain_contract.remote import SCHEMES, URL_PATTERN

UNKNOWN = "unknown field"
MAX_ERRORS = 50
_QUANTITY = "a number with an optional unit, such as 4, 500m, 20G or 20Gi"
_LOWERCASE = "a name of lowercase letters, digits"
_FORMS = {
    r"^[+-]?([0-9]+|[0-9]+[.][0-9]*|[.][0-9]+)(([KMGTPE]i)|[numkMGTPE]|([eE][+-]?[0-9]+))?$": _QUANTITY,
    r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$": f"{_LOWERCASE} and '-' that begins and ends with a letter or a digit",
    r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$": f"{_LOWERCASE}, '-' and '.' that begins and ends with a letter or a digit",
    r"^[a-z]([-a-z0-9]*[a-z0-9])?$": f"{_LOWERCASE} and '-' that begins with a letter and does not end with '-'",
    r"^([A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?)?$": (
        "letters, digits, '-', '_' and '.' that begin and end with a letter or a digit"
    ),
    r"^[ -<>-~]+$": "a name of ASCII characters other than '='",
    r"^[0-9a-f]{64}$": "a SHA-256 digest of 64 lowercase hexadecimal digits",
    r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*$": "a module and a function, such as package.task:build",
    r"^[A-Za-z][\w-]*$": "the name of an option without its leading dashes, such as learning-rate",
    r"^(auto)$": "a number or auto",
    URL_PATTERN: f"the URL of a bucket ({', '.join(SCHEMES)}) without credentials or a query, such as s3://bucket/runs",
    INPUT_PATTERN: f"hf://OWNER/MODEL, hf://datasets/OWNER/DATASET or the URL of a bucket ({', '.join(SCHEMES)})",
}
"""What each pattern of the schemas asks for. A test checks that none is missing."""
_SERVER_PATTERN = re.compile(r'(?:"(.*)": )?should match \'(.*)\'', re.DOTALL)


def describe_errors(errors: Sequence[Mapping[str, Any]], prefix: Sequence[str] = ()) -> list[FieldError]:
    """Return one error for each field among the first of pydantic's errors. `prefix` is the path of the model."""
    messages: dict[str, list[str]] = {}
    values: dict[str, str] = {}
    for error in errors[:MAX_ERRORS]:
        field = _format_location((*prefix, *error["loc"]))
        messages.setdefault(field, []).append(_describe_error(error))
        values[field] = _describe_value(error)
    return [FieldError(field, " or ".join(dict.fromkeys(each)) + values[field]) for field, each in messages.items()]


def reword_server_error(error: FieldError) -> FieldError:
    """Return an error of the API server with its pattern in words, and without a huge value."""
    if (match := _SERVER_PATTERN.fullmatch(error.message)) and match[2] in _FORMS:
        return FieldError(error.field, describe_pattern(match[2], match[1] or ""))
    if len(error.message) > 1000:  # The value comes first, and the cause last.
        return FieldError(error.field, f"{error.message[:80]}...{error.message[-400:]}")
    return error


def describe_pattern(pattern: str, value: str = "") -> str:
    """Return what a value must be to match a pattern of the schemas."""
    form = _FORMS.get(pattern, "in the form that the reference of this field describes")
    if form == _QUANTITY and (size := re.fullmatch(r"([\d.]{1,20}) ?([kmgtp])i?b?", value, re.IGNORECASE)):
        number, unit = size[1], size[2].upper()
        form = f"written as {number}{unit.replace('K', 'k')} or {number}{unit}i"
    return f"must be {form}"


def _format_location(location: Sequence[str | int]) -> str:
    """Format a pydantic error location as `spec.volumes[0].name`, omitting the names of union branches."""
    text = ""
    for part in location:
        if isinstance(part, int):
            text += f"[{part}]"
        elif part not in ("int", "str", "float", "bool", "[key]") and not part.startswith(("literal[", "constrained-")):
            text += f".{shorten(part)}"
    return text.lstrip(".")


def _describe_error(error: Mapping[str, Any]) -> str:
    match error["type"]:
        case "extra_forbidden":
            return UNKNOWN
        case "missing":
            return "is missing"
        case "string_pattern_mismatch":
            return describe_pattern(error["ctx"]["pattern"], error["input"])
        case "model_type" | "dict_type":
            return "must be a map"
        case _:
            text = str(error["msg"]).removeprefix("Value error, ")
            return shorten(text.replace("Input should be", "must be").replace("String should", "must"), 500)


def _describe_value(error: Mapping[str, Any]) -> str:
    if error["type"] == "extra_forbidden" or not isinstance(error["input"], str | int | float | bool):
        return ""
    return f", not {shorten(repr(error['input']))}"
