"""Plans the actions of the volume `provisioner` from the current claims and volumes. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from dev.cluster.render import PROVISIONER, READ_ONLY_CLASS, SHARED_CLASS, SIZED_CLASS

Object = dict[str, Any]
CLASSES = frozenset({SHARED_CLASS, SIZED_CLASS, READ_ONLY_CLASS})
# ext4 needs space for its own metadata.
MIN_SIZED_BYTES = 1024 * 1024

_SUFFIXES = {
    "": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12,
    "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40,
}  # fmt: skip
_QUANTITY = re.compile(r"^(\d+(?:\.\d+)?)(" + "|".join(_SUFFIXES) + r")$")


@dataclass(frozen=True, slots=True)
class CreateVolume:
    """Create the storage for a claim and a PersistentVolume that is bound to it."""

    volume: str
    folder: str
    storage_class: str
    size: int
    claim: str
    object: Object


@dataclass(frozen=True, slots=True)
class RemoveVolume:
    """Delete a released PersistentVolume and its data."""

    volume: str
    folder: str


VolumeAction = CreateVolume | RemoveVolume


def parse_quantity(quantity: str) -> int:
    """Convert a Kubernetes quantity such as `64Mi` to bytes."""
    match = _QUANTITY.match(quantity)
    if match is None:
        raise ValueError(f"invalid size {quantity!r}: use a quantity such as 64Mi or 2G")
    return int(float(match[1]) * _SUFFIXES[match[2]])


def plan(claims: Iterable[Object], volumes: Iterable[Object], root: str) -> list[VolumeAction]:
    """Return actions that provision pending claims of our StorageClasses and delete our released volumes."""
    managed = {v["metadata"]["name"]: v for v in volumes if _is_managed(v)}
    actions: list[VolumeAction] = [
        RemoveVolume(name, v["spec"]["hostPath"]["path"])
        for name, v in managed.items()
        if v.get("status", {}).get("phase") == "Released" and v["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
    ]
    actions += [
        _plan_creation(claim, root) for claim in claims if _is_pending(claim) and f"pvc-{_uid(claim)}" not in managed
    ]
    return actions


def _is_managed(volume: Object) -> bool:
    annotations = volume["metadata"].get("annotations") or {}
    return bool(annotations.get("pv.kubernetes.io/provisioned-by") == PROVISIONER)


def _is_pending(claim: Object) -> bool:
    spec = claim["spec"]
    return (
        spec.get("storageClassName") in CLASSES
        and not spec.get("volumeName")
        and spec.get("volumeMode", "Filesystem") == "Filesystem"
        and "deletionTimestamp" not in claim["metadata"]
    )


def _uid(claim: Object) -> str:
    return str(claim["metadata"]["uid"])


def _plan_creation(claim: Object, root: str) -> CreateVolume:
    meta = claim["metadata"]
    spec = claim["spec"]
    name = f"pvc-{meta['uid']}"
    # The UID distinguishes a recreated claim from an earlier one of the same name.
    folder = f"{root}/{meta['namespace']}_{meta['name']}_{meta['uid'][:8]}"
    size = spec["resources"]["requests"]["storage"]
    reference = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": meta["namespace"]}
    volume = {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
        "spec": {
            "capacity": {"storage": size},
            "accessModes": spec["accessModes"],
            "persistentVolumeReclaimPolicy": "Delete",
            "storageClassName": spec["storageClassName"],
            "claimRef": {**reference, "name": meta["name"], "uid": meta["uid"]},
            "hostPath": {"path": folder, "type": "Directory"},
        },
    }
    claim_name = f"{meta['namespace']}/{meta['name']}"
    return CreateVolume(name, folder, spec["storageClassName"], parse_quantity(size), claim_name, volume)
