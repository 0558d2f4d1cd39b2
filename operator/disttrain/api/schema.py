"""The base class of the API models, shared field types, and markers for what JSON Schema cannot express.

The markers declare CEL rules, immutable fields and unimplemented fields. They are stored in pydantic's
`json_schema_extra`, and `disttrain.api.crd` translates them into Kubernetes validation rules.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field
from pydantic.alias_generators import to_camel

NOT_IMPLEMENTED = "x-disttrain-not-implemented"
IMPLEMENTED = "x-disttrain-implemented"
IMMUTABLE = "x-disttrain-immutable"
RULES = "x-kubernetes-validations"

MAX_SECONDS = 2**31 - 1
"""Limit on durations, about 68 years. Larger values can overflow date arithmetic."""
MAX_WORKERS = 1024
"""Limit on the size of a group, which also bounds the lists in the status."""


class ApiModel(BaseModel):
    """Base class of all API types. Models are immutable, use camelCase in JSON and reject unknown fields."""

    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, extra="forbid", frozen=True)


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


def not_implemented() -> dict[str, Any]:
    """Mark a field as not implemented, so that the API server rejects it instead of silently accepting it."""
    return {NOT_IMPLEMENTED: True}


def only(*values: str | int) -> dict[str, Any]:
    """Mark all values of a field except `values` as not implemented."""
    return {IMPLEMENTED: list(values)}


def immutable(*, without: str | None = None) -> dict[str, Any]:
    """Mark a field as immutable after creation.

    Args:
        without: A sibling field that, when set, allows this field to change.
    """
    return {IMMUTABLE: without or True}


def _quantity_to_str(value: object) -> object:
    """Convert an integer quantity to a string. The API server keeps `cpu: 4` as a number."""
    return str(value) if type(value) is int else value


Quantity = Annotated[
    str,
    Field(
        max_length=32,
        pattern=r"^[+-]?([0-9]+|[0-9]+[.][0-9]*|[.][0-9]+)(([KMGTPE]i)|[numkMGTPE]|([eE][+-]?[0-9]+))?$",
        json_schema_extra={"x-kubernetes-int-or-string": True},
    ),
    BeforeValidator(_quantity_to_str),
]
"""A Kubernetes resource quantity, such as `500m`, `2` or `4Gi`."""

DnsLabel = Annotated[str, Field(max_length=63, pattern=r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")]
DnsName = Annotated[str, Field(max_length=253, pattern=r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$")]
EnvName = Annotated[str, Field(max_length=256, pattern=r"^[-._a-zA-Z][-._a-zA-Z0-9]*$")]
