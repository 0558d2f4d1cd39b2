"""The chart's description of its release for clients, in a ConfigMap that every authenticated user may read."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from disttrain.sdk import errors, paths
from disttrain.sdk.transport import Request, Transport
from disttrain_operator.manifests.meta import parse_time

CONFIG_MAP = "disttrain-client"
PUBLIC_NAMESPACE = "kube-public"
"""Holds the ConfigMap of a release that watches all namespaces. Any other release has one in each that it watches."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Installation:
    """The release of the chart that serves a namespace."""

    image: str
    """The image from which workers copy the runtime."""
    pull_policy: str
    pull_secrets: tuple[str, ...]
    version: str
    operator_namespace: str
    operator_name: str
    """The name of the operator's Deployment."""
    lease_name: str
    assigned_user_ids: bool = False
    """Whether the cluster assigns the user and group IDs of pods, as OpenShift does."""
    default_image: str = ""
    """The image of a run that names none."""
    default_storage_class: str = ""
    """The StorageClass of a run that names none. Empty means the cluster's default."""
    default_storage_url: str = ""
    """The bucket of a run that chooses no storage. Empty means a claim."""
    default_storage_secret: str = ""
    """The Secret in the job's namespace whose keys are the variables for that bucket."""
    default_storage_service_account: str = ""
    """The service account in the job's namespace that may access that bucket."""


def find_installation(transport: Transport, namespace: str) -> Installation | None:
    """Return the release that serves a namespace, or None if there is none or its ConfigMap may not be read."""
    for place in (namespace, PUBLIC_NAMESPACE):
        try:
            body = transport.send(Request(method="GET", path=paths.core(place, "configmaps", CONFIG_MAP))).body
        except errors.NotFound, errors.NotAllowed:
            continue
        if (data := body.get("data") or {}).get("image"):
            return Installation(
                image=data["image"],
                pull_policy=data.get("pullPolicy") or "IfNotPresent",
                pull_secrets=tuple(filter(None, data.get("pullSecrets", "").split(","))),
                version=data.get("version", ""),
                operator_namespace=data.get("operatorNamespace", ""),
                operator_name=data.get("operatorName", ""),
                lease_name=data.get("leaseName", ""),
                assigned_user_ids=data.get("assignedUserIds") == "true",
                default_image=data.get("defaultImage", ""),
                default_storage_class=data.get("defaultStorageClass", ""),
                default_storage_url=data.get("defaultStorageUrl", ""),
                default_storage_secret=data.get("defaultStorageSecret", ""),
                default_storage_service_account=data.get("defaultStorageServiceAccount", ""),
            )
    return None


def read_operator_heartbeat(transport: Transport, namespace: str) -> datetime | None:
    """Return when the operator that serves a namespace last renewed its Lease, or None if that cannot be read."""
    try:
        if (release := find_installation(transport, namespace)) is None or not release.lease_name:
            return None
        path = f"{paths.leases(release.operator_namespace)}/{release.lease_name}"
        renewed = (transport.send(Request(method="GET", path=path)).body.get("spec") or {}).get("renewTime")
    except errors.DisttrainError:
        return None
    return parse_time(renewed)
