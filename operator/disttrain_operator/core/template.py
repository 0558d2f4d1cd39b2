"""A job's pod template after its layers have been merged. `manifests.template.parse_template` builds it.

Templates are stored without a schema, so the properties treat a value of another type as absent. The pods of a job
share these values, and nothing may modify them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from disttrain_contract import names

Raw = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Container:
    """A container of a pod template, with the API's field names."""

    fields: Raw

    @property
    def image(self) -> str:
        return image if isinstance(image := self.fields.get("image"), str) else ""

    @property
    def requests(self) -> Raw:
        return _get_object(_get_object(self.fields, "resources"), "requests")

    @property
    def limits(self) -> Raw:
        return _get_object(_get_object(self.fields, "resources"), "limits")

    @property
    def env(self) -> list[dict[str, Any]]:
        return _list_objects(self.fields, "env")

    @property
    def mounts(self) -> list[dict[str, Any]]:
        return _list_objects(self.fields, "volumeMounts")


@dataclass(frozen=True, slots=True, kw_only=True)
class PodTemplate:
    """The template as the user has written it, without the additions of the operator."""

    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    spec: Raw = field(default_factory=dict)
    """The pod spec, with the API's field names."""
    shared_memory: str | None = None
    """The value of `spec.sharedMemory`."""
    type_error: tuple[str, str] | None = None
    """The path of a field that has the wrong type, and the problem. No pod can be built if it is set."""

    @property
    def containers(self) -> list[Container]:
        return [Container(fields) for fields in _list_objects(self.spec, "containers")]

    @property
    def trainer(self) -> Container:
        return next((c for c in self.containers if c.fields.get("name") == names.CONTAINER), Container({}))


def _get_object(owner: Raw, key: str) -> Raw:
    return value if isinstance(value := owner.get(key), dict) else {}


def _list_objects(owner: Raw, key: str) -> list[dict[str, Any]]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value := owner.get(key), list) else []
