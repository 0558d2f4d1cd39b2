"""The base class of the API models, shared field types, and markers for the rules that JSON Schema cannot express.

The markers declare CEL rules and immutable fields. They are stored in pydantic's `json_schema_extra`, and
`disttrain_api.crd` translates them into Kubernetes validation rules.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, WithJsonSchema
from pydantic.alias_generators import to_camel

IMMUTABLE = "x-disttrain-immutable"
EDITABLE = "x-disttrain-editable"
RULES = "x-kubernetes-validations"
PRESERVE = "x-kubernetes-preserve-unknown-fields"

MAX_SECONDS = 2**31 - 1
"""Limit on durations, about 68 years. Larger values can overflow date arithmetic."""
MAX_WORKERS = 1024
"""Limit on the size of a group, which also bounds the lists in the status."""


class ApiModel(BaseModel):
    """Base class of all API types. Models are immutable, use camelCase in JSON and reject unknown fields."""

    model_config = ConfigDict(
        alias_generator=to_camel, populate_by_name=True, extra="forbid", frozen=True, defer_build=True
    )


@dataclass(frozen=True, slots=True)
class Rule:
    """A CEL validation rule, with the message that the user sees when it fails."""

    rule: str
    message: str
    field_path: str | None = None

    def to_schema(self) -> dict[str, str]:
        """Return the rule as an entry of `x-kubernetes-validations`."""
        entry = {"rule": self.rule, "message": self.message}
        return entry | ({"fieldPath": self.field_path} if self.field_path else {})


def rules(*cel_rules: Rule) -> dict[str, Any]:
    """Return the `json_schema_extra` that attaches CEL rules to a model or a field."""
    return {RULES: [rule.to_schema() for rule in cel_rules]}


def immutable() -> dict[str, Any]:
    """Mark a field as immutable after creation."""
    return {IMMUTABLE: True}


def editable_while_suspended(*, without: str | None = None) -> dict[str, Any]:
    """Mark a field of the spec as immutable except while the job is suspended, when it has no pods.

    Args:
        without: A sibling field that, when set, allows this field to change at any time.
    """
    return {EDITABLE: without or True}


def _number_to_str(value: object) -> object:
    return str(value) if type(value) in (int, float) else value


_QUANTITY = r"^[+-]?([0-9]+|[0-9]+[.][0-9]*|[.][0-9]+)(([KMGTPE]i)|[numkMGTPE]|([eE][+-]?[0-9]+))?$"


def _quantity_to_str(value: object) -> object:
    """Convert an integer quantity to a string. The API server keeps `cpu: 4` as a number."""
    return str(value) if type(value) is int else value


Quantity = Annotated[
    str,
    Field(
        max_length=32,
        pattern=_QUANTITY,
        json_schema_extra={"x-kubernetes-int-or-string": True},
    ),
    BeforeValidator(_quantity_to_str),
]
"""A Kubernetes resource quantity, such as `500m`, `2` or `4Gi`."""

Amount = Annotated[
    str,
    Field(max_length=32, pattern=_QUANTITY),
    BeforeValidator(_number_to_str),
    WithJsonSchema({PRESERVE: True, "maxLength": 32, "pattern": _QUANTITY}),
]
"""A quantity that may also be a fraction, such as `0.5`. Only a schema without a type allows that, and CEL rules cannot
read such a field."""

OpenObject = Annotated[dict[str, Any], WithJsonSchema({"type": "object", PRESERVE: True})]
"""A part of a pod that is stored as it is."""

DnsLabel = Annotated[str, Field(max_length=63, pattern=r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")]
DnsName = Annotated[str, Field(max_length=253, pattern=r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$")]
