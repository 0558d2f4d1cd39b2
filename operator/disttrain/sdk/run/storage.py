"""Chooses the storage of a run, and creates its claim.

Kubernetes does not say which access modes a StorageClass supports, and most users may not even list the classes. A
well-known provisioner therefore decides if it can be seen. Otherwise the claim is requested as ReadWriteMany, and
replaced by a ReadWriteOnce claim if the provisioner refuses it. A class that waits for the first consumer answers only
once a pod uses the claim, which the upload's pod does.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from disttrain.sdk import errors, paths
from disttrain.sdk.transport import Request, Transport
from disttrain_contract import labels, names
from disttrain_operator.manifests.claim import is_deleted_with_job

Raw = Mapping[str, Any]

SHARED = "ReadWriteMany"
BUCKET_ADVICE = "; with --storage s3://BUCKET/PREFIX, workers can run on any node"
ONE_NODE = "ReadWriteOnce"
PROBE_SECONDS = 60.0
"""How long to wait for the provisioner's answer. After that, the upload waits and reports the reason."""
DELETE_SECONDS = 60.0
_CLAIMS = "persistentvolumeclaims"
_DEFAULT_CLASS = "storageclass.kubernetes.io/is-default-class"
_SHARED_PROVISIONERS = re.compile(r"nfs|cephfs|^efs\.csi|gluster|juicefs|weka|vastdata")
_AZURE_FILES = re.compile(r"^file\.csi\.azure|azure-file")
"""These classes use SMB unless they ask for NFS. SMB has no hard links, and its locks may hold only on one node."""
_LARGE_PROVISIONERS = re.compile(r"filestore|^fsx\.|lustre|parallelstore")
"""These support ReadWriteMany, but round each claim up to a terabyte or so, and are never chosen unasked."""
_ONE_NODE_PROVISIONERS = re.compile(
    r"local-?path|hostpath|topolvm|openebs\.io/local|\.csi\.openebs\.io$|^ebs\.csi|aws-ebs|^pd\.csi|gce-pd"
    r"|^disk\.csi\.azure|azure-disk|rbd|cinder|hetzner|dobs\.csi|linodebs"
)
_TEMPORARY_FAILURE = re.compile(
    r"DeadlineExceeded|deadline exceeded|Aborted|Unavailable|timed? ?out|has been modified|already exists", re.I
)


@dataclass(frozen=True, slots=True)
class StorageChoice:
    """The claim to create.

    Attributes:
        volume: The value of `spec.checkpoint.volume`.
        is_guess: Whether it is unknown if the class supports ReadWriteMany.
        note: Why it was chosen, if that is not obvious.
    """

    volume: Raw
    is_guess: bool = False
    note: str = ""


def choose_storage(requested: Raw, pods: int, classes: Sequence[Raw] | None) -> StorageChoice:
    """Complete the description of a new claim.

    Args:
        requested: `spec.checkpoint.volume` with a size. A class or access modes in it are kept.
        pods: The most pods that the job can have.
        classes: The cluster's StorageClasses, or None if they are unknown.

    Raises:
        BadInput: The requested class does not exist, or there is no class to use.
    """
    if classes is None:
        return StorageChoice({"accessModes": [SHARED], **requested}, is_guess="accessModes" not in requested)
    provisioners = {c["metadata"]["name"]: str(c.get("provisioner")) for c in classes}
    shared = sorted(c["metadata"]["name"] for c in classes if _is_suitable_for_sharing(c))
    named = requested.get("storageClassName")
    name = named or find_default_class(classes) or next(iter(shared), None)
    if name not in provisioners:
        problem = f"there is no StorageClass {named!r}" if named else "the cluster has no default StorageClass"
        choices = f"pass --storage-class with one of {', '.join(sorted(provisioners))}, or " if provisioners else ""
        raise errors.BadInput(
            f"{problem} for the job's claim",
            hint=f"{choices}use an existing claim with --claim or a bucket with --storage",
        )
    volume = dict(requested) if name == find_default_class(classes) else {**requested, "storageClassName": name}
    provisioner = provisioners[name]
    if "accessModes" in requested:
        return StorageChoice(volume)
    if name in shared or _LARGE_PROVISIONERS.search(provisioner) or _AZURE_FILES.search(provisioner):
        return StorageChoice(volume | {"accessModes": [SHARED]})
    if not _ONE_NODE_PROVISIONERS.search(provisioner):
        return StorageChoice(volume | {"accessModes": [SHARED]}, is_guess=True)
    note = f"StorageClass {name} does not support {SHARED}"
    if shared and pods > 1 and not named:
        return StorageChoice(volume | {"storageClassName": shared[0], "accessModes": [SHARED]}, note=note)
    others = shared or sorted(other for other, text in provisioners.items() if _LARGE_PROVISIONERS.search(text))
    advice = f"; --storage-class {others[0]} does" if others and pods > 1 else ""
    advice += BUCKET_ADVICE if pods > 1 else ""
    return StorageChoice(volume | {"accessModes": [ONE_NODE]}, note=note + advice)


def _is_suitable_for_sharing(storage_class: Raw) -> bool:
    """Return whether a class may be chosen for a ReadWriteMany claim although the user has not named it."""
    provisioner = str(storage_class.get("provisioner"))
    if _AZURE_FILES.search(provisioner):
        parameters = {key.lower(): value for key, value in (storage_class.get("parameters") or {}).items()}
        return parameters.get("protocol") == "nfs"
    return _SHARED_PROVISIONERS.search(provisioner) is not None


def find_default_class(classes: Sequence[Raw]) -> str | None:
    """Return the class that a claim gets by default. Of several, Kubernetes takes the newest."""
    defaults = [
        c["metadata"] for c in classes if (c["metadata"].get("annotations") or {}).get(_DEFAULT_CLASS) == "true"
    ]
    return str(max(defaults, key=lambda c: c.get("creationTimestamp", ""))["name"]) if defaults else None


def describe_refusal(message: str) -> str:
    """Return why a claim is not ReadWriteMany. The provisioner is quoted only if its reason may be another one."""
    is_clear = re.search(r"access.?mode|multi.?(node|writer)|ReadWrite", message, re.IGNORECASE)
    return f"the StorageClass does not support {SHARED}" if is_clear else f"{SHARED} was refused: {message}"


def count_pods(spec: Raw) -> int:
    """Return the most pods that a valid job can have."""
    return int((spec.get("elastic") or {}).get("maxWorkers") or spec.get("workers") or 1) + (spec.get("standby") or 0)


def build_claim(job: str, volume: Raw) -> dict[str, Any]:
    """Return the claim that the operator would create for a job with this `spec.checkpoint.volume`."""
    spec = {
        "accessModes": list(volume.get("accessModes") or [SHARED]),
        "resources": {"requests": {"storage": volume["size"]}},
    }
    claim_labels = {labels.JOB: job, labels.MANAGED_BY: labels.MANAGER, labels.COMPONENT: "checkpoints"}
    if is_deleted_with_job(volume):
        claim_labels[labels.DELETE_WITH_JOB] = "true"
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": names.claim_name(job), "labels": claim_labels},
        "spec": spec | {name: volume[name] for name in ("storageClassName",) if name in volume},
    }


def describe_claim(claim: Raw) -> dict[str, Any]:
    """Return the `spec.checkpoint.volume` that would create this claim."""
    spec = claim["spec"]
    volume = {"size": spec["resources"]["requests"]["storage"], "accessModes": spec["accessModes"]}
    return volume | ({"storageClassName": spec["storageClassName"]} if spec.get("storageClassName") else {})


def describe_storage(claim: str, volume: Raw, spec: Raw, note: str = "") -> str:
    """Return a message that says where a job's files are and what that means for its workers."""
    details = ", ".join(filter(None, (volume["size"], *volume["accessModes"], volume.get("storageClassName"))))
    placement = "workers can run on any node" if SHARED in volume["accessModes"] else "the job stays on one node"
    remote = spec["checkpoint"].get("remote")
    copies = f", and checkpoints are copied to {remote}" if remote else ""
    return f"storage: claim {claim} ({details}); {placement}{copies}" + (f" ({note})" if note else "")


def may_add_nodes(transport: Transport) -> bool:
    """Return whether the cluster has Karpenter or the Cluster Autoscaler, or the user may not find that out."""
    query = {"fieldSelector": "metadata.name=cluster-autoscaler-status"}
    try:
        with suppress(errors.NotFound):
            transport.send(Request(method="GET", path="/apis/karpenter.sh"))
            return True
        return bool(transport.send(Request(method="GET", path="/api/v1/configmaps", query=query)).body.get("items"))
    except errors.Refused:
        return True


class Claims:
    """Reads, creates and deletes the claims of one namespace."""

    def __init__(self, transport: Transport, namespace: str) -> None:
        self._transport = transport
        self._namespace = namespace

    def find(self, name: str) -> Raw | None:
        """Return a claim, or None if it does not exist."""
        try:
            return self._send("GET", paths.core(self._namespace, _CLAIMS, name))
        except errors.NotFound:
            return None

    def list_classes(self) -> list[Raw] | None:
        """Return the cluster's StorageClasses, or None if the user may not list them."""
        try:
            return list(self._send("GET", "/apis/storage.k8s.io/v1/storageclasses").get("items") or ())
        except errors.NotAllowed, errors.NotFound:
            return None

    def create(self, claim: Raw) -> Raw:
        """Create a claim, and return it with the class that the cluster has assigned.

        Raises:
            BadInput: It is invalid, or exceeds a quota.
        """
        try:
            return self._send("POST", paths.core(self._namespace, _CLAIMS), body=claim)
        except errors.Refused as refusal:
            if not isinstance(refusal, errors.Invalid) and "quota" not in str(refusal):
                raise
            reason = "; ".join(f"{error.field} {error.message}".strip() for error in refusal.fields) or str(refusal)
            raise errors.BadInput(
                f"the claim {claim['metadata']['name']} cannot be created: {reason}",
                hint="change --storage-size, share an existing claim with --claim, or delete the claims of earlier "
                f"runs: kubectl get pvc -n {self._namespace} -l {labels.JOB}",
            ) from refusal

    def delete(self, name: str, *, wait: bool = False) -> None:
        """Delete a claim. With `wait`, raise `TimedOut` unless it is gone after `DELETE_SECONDS`."""
        with suppress(errors.NotFound):
            self._send("DELETE", paths.core(self._namespace, _CLAIMS, name))
        deadline = time.monotonic() + DELETE_SECONDS
        while wait and self.find(name) is not None:
            if time.monotonic() > deadline:
                raise errors.TimedOut(f"claim {name} has not been deleted after {DELETE_SECONDS:.0f} s")
            time.sleep(0.1)

    def wait_for_refusal(self, name: str) -> str | None:
        """Return the provisioner's reason for refusing a claim, or None once it is bound or `PROBE_SECONDS` pass."""
        began = time.monotonic()
        while (waited := time.monotonic() - began) < PROBE_SECONDS:
            if (claim := self.find(name)) is None or claim["spec"].get("volumeName"):
                return None
            try:
                query = paths.about(claim["metadata"]["uid"])
                events = self._send("GET", paths.core(self._namespace, "events"), query=query).get("items") or ()
            except errors.NotAllowed:
                return None
            for event in events:
                message = str(event.get("message"))
                if event.get("reason") == "ProvisioningFailed" and not _TEMPORARY_FAILURE.search(message):
                    return message
            time.sleep(0.1 if waited < 5 else 0.5)
        return None

    def _send(self, method: str, path: str, **request: Any) -> Raw:
        body = self._transport.send(Request(method=method, path=path, **request)).body
        return body if isinstance(body, Mapping) else {}
