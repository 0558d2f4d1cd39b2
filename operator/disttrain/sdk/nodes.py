"""A read-only view of a node, for the checks of `disttrain doctor` and `disttrain run`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from disttrain_operator.manifests import quantity

Raw = Mapping[str, Any]
_PLUGINS = {
    "nvidia.com": "the NVIDIA device plugin (or the GPU Operator, which includes it)",
    "amd.com": "the AMD device plugin",
}


@dataclass(frozen=True)
class Node:
    """A node at one point in time."""

    raw: Raw

    @property
    def name(self) -> str:
        return str(self.raw["metadata"]["name"])

    @property
    def labels(self) -> Mapping[str, str]:
        return self.raw["metadata"].get("labels") or {}

    @property
    def allocatable(self) -> Mapping[str, str]:
        """The resources that pods can request, whether or not they are in use."""
        return (self.raw.get("status") or {}).get("allocatable") or {}

    @property
    def is_available(self) -> bool:
        """Whether the node is ready and not cordoned."""
        conditions = (self.raw.get("status") or {}).get("conditions") or ()
        is_ready = any(c.get("type") == "Ready" and c.get("status") == "True" for c in conditions)
        return is_ready and not (self.raw.get("spec") or {}).get("unschedulable")

    def get_allocatable(self, resource: str) -> Decimal:
        """Return the allocatable amount of a resource, which is 0 if the node does not have it."""
        return quantity.parse(self.allocatable.get(resource)) or Decimal(0)

    def has_labels(self, selector: Mapping[str, str]) -> bool:
        """Return whether the node matches a node selector."""
        return all(self.labels.get(key) == value for key, value in selector.items())

    def list_untolerated_taints(self, spec: Raw) -> list[str]:
        """Return the taints that keep the pods of a job with this spec away, as `key` or `key=value`."""
        tolerations = spec.get("tolerations") or ()
        return [
            f"{taint['key']}={taint['value']}" if taint.get("value") else taint["key"]
            for taint in (self.raw.get("spec") or {}).get("taints") or ()
            if taint.get("effect") != "PreferNoSchedule" and not any(_is_tolerated(taint, t) for t in tolerations)
        ]


def _is_tolerated(taint: Raw, toleration: Raw) -> bool:
    if any(toleration.get(field) and toleration[field] != taint.get(field) for field in ("key", "effect")):
        return False
    return toleration.get("operator") == "Exists" or (toleration.get("value") or "") == (taint.get("value") or "")


def describe_device_plugin(resource: str) -> str:
    """Return the component that makes a node offer a device such as `nvidia.com/gpu`, as a clause of a message."""
    plugin = _PLUGINS.get(resource.partition("/")[0], "their device plugin")
    devices = "GPUs" if "gpu" in resource or "/mig-" in resource else "such devices"
    return f"add nodes with {devices} and install {plugin}"
