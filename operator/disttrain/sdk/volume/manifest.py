"""Builds the manifest of the short-lived pod that gives access to a claim or a bucket. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from disttrain.sdk.helper_pods import add_worker_metadata
from disttrain.sdk.volume.protocol import IDLE_SECONDS
from disttrain_contract import labels
from disttrain_contract.paths import CHECKPOINT_MOUNT
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.pod import RuntimeImage
from disttrain_operator.manifests.security import build_container_security_context, build_security_context
from disttrain_operator.manifests.template import build_user_pod_spec, get_trainer, list_mounts, parse_template

Raw = Mapping[str, Any]

CONTAINER = "files"
COMPONENT = labels.VOLUME_ACCESS
"""The pod's component label. It has no job label, so that nothing takes it for a worker."""
DEADLINE_SECONDS = 12 * 3600
"""A transfer that takes longer continues in a new pod."""
DEADLINE_FILE = "/dev/shm/deadline"
MAIN_PROGRAM = """\
import os, sys, time
path, deadline = sys.argv[1], time.time() + int(sys.argv[2])
while time.time() < deadline:
    time.sleep(1)
    if os.path.exists(path):
        deadline = max(os.stat(path).st_mtime, os.stat(path).st_ctime + 1)
"""
"""Keeps the pod running until the time that the server has set, so that it ends even if its client is killed."""
IMAGE_PYTHON = "/opt/venv/bin/python"
"""The interpreter of the operator's image. The path is absolute because a job's variables may include PATH."""
IMAGE_LIBRARY = "/opt/bundle/lib"
_CREDENTIAL_VOLUMES = frozenset({"secret", "configMap", "projected"})
_CONNECTION_FIELDS = ("automountServiceAccountToken", "hostAliases", "dnsPolicy", "dnsConfig")
_IDENTITY_FIELDS = ("runAsUser", "runAsGroup", "fsGroup", "supplementalGroups")
_SELECTED_NODE = "volume.kubernetes.io/selected-node"
_REQUIRED, _PREFERRED = (f"{kind}DuringSchedulingIgnoredDuringExecution" for kind in ("required", "preferred"))


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessRequest:
    """The purpose of the pod.

    Attributes:
        claim: The name of the claim.
        url: Instead of a claim, the URL of a job that has only a bucket. It ends with the job's name.
        spec: The spec of the job that uses it, or an empty mapping if that is unknown.
        writable: Whether the pod may change the volume.
        folder: The only folder that is needed, or an empty string. A worker that mounts just that can then serve it.
    """

    claim: str = ""
    url: str = ""
    spec: Raw = field(default_factory=dict)
    writable: bool = False
    folder: str = ""

    @property
    def description(self) -> str:
        """The name of the claim or bucket in messages."""
        return self.url or f"claim {self.claim}"


def build_bucket_request(storage: str, namespace: str, job: str, spec: Raw) -> AccessRequest:
    """Return the request for the files of a job whose `spec.checkpoint.remote` is `storage`."""
    return AccessRequest(url=f"{storage.rstrip('/')}/{namespace}/{job}", spec=spec, folder=job)


def build_access_pod(
    request: AccessRequest, claim: Raw, holders: Sequence[Raw], image: RuntimeImage, *, assigned_user_ids: bool = False
) -> dict[str, Any]:
    """Return a pod that mounts the claim as the job's user and meets the `restricted` Pod Security Standard.

    Args:
        request: The purpose of the pod.
        claim: The claim.
        holders: The pods that use the claim, from `find_holders`.
        image: An image with `python3`.
        assigned_user_ids: Whether the cluster assigns the user and group IDs.
    """
    template = build_user_pod_spec(request.spec)
    devices = count_devices_for_binding(request, claim)
    container = {
        "name": CONTAINER,
        "image": image.name,
        "imagePullPolicy": image.pull_policy,
        "command": ["python3", "-I", "-S", "-c", MAIN_PROGRAM, DEADLINE_FILE, str(IDLE_SECONDS)],
        "workingDir": "/",
        "resources": {
            "requests": {"cpu": "50m", "memory": "64Mi"},
            "limits": {"cpu": "1", "memory": "256Mi"} | devices,
        },
        # Only the mount is read-only. Some drivers cannot attach a volume read-only while a worker writes to it.
        "volumeMounts": [{"name": "claim", "mountPath": str(CHECKPOINT_MOUNT), "readOnly": not request.writable}],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": build_container_security_context() | {"readOnlyRootFilesystem": True},
    }
    secrets = dict.fromkeys((*(s.get("name") for s in raw.objects(template, "imagePullSecrets")), *image.pull_secrets))
    spec = {
        "restartPolicy": "Never",
        "activeDeadlineSeconds": DEADLINE_SECONDS,
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": build_user(template, writable=request.writable, assigned_user_ids=assigned_user_ids),
        "containers": [container],
        "volumes": [{"name": "claim", "persistentVolumeClaim": {"claimName": request.claim}}],
    }
    optional = {
        "imagePullSecrets": [{"name": secret} for secret in secrets],
        "serviceAccountName": template.get("serviceAccountName"),
        **_choose_placement(request, claim, holders),
    }
    pod_labels = {labels.COMPONENT: COMPONENT, labels.MANAGED_BY: "disttrain", "sidecar.istio.io/inject": "false"}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"generateName": "disttrain-volume-", "labels": pod_labels},
        "spec": spec | {name: value for name, value in optional.items() if value},
    }


def build_bucket_pod(request: AccessRequest, image: RuntimeImage, *, assigned_user_ids: bool = False) -> dict[str, Any]:
    """Return the pod of `build_access_pod` with the job's credentials, and an empty directory in place of a claim."""
    # Like a bound shared claim, a bucket needs none of the job's nodes. A writer has the fsGroup to read Secrets.
    shared = {"spec": {"accessModes": ["ReadWriteMany"], "volumeName": "bucket"}}
    pod = build_access_pod(replace(request, writable=True), shared, (), image, assigned_user_ids=assigned_user_ids)
    template = build_user_pod_spec(request.spec)
    trainer = get_trainer(template)
    mounts = [(mount, volume) for mount, volume in list_mounts(request.spec) if _is_needed(mount, volume, request.url)]
    scratch = {"name": "disttrain-upload"}
    (container,) = pod["spec"]["containers"]
    container["command"][0] = IMAGE_PYTHON
    container["resources"]["limits"]["memory"] = "512Mi"
    container["envFrom"] = raw.items(trainer, "envFrom")
    container["env"] = [  # The others refer to the trainer's image or container.
        variable
        for variable in raw.objects(trainer, "env")
        if not str(variable.get("name")).startswith("LD_") and "resourceFieldRef" not in raw.obj(variable, "valueFrom")
    ]
    container["volumeMounts"] = [scratch | {"mountPath": str(CHECKPOINT_MOUNT)}, *(mount for mount, _ in mounts)]
    pod["spec"]["volumes"] = [scratch | {"emptyDir": {}}, *{volume["name"]: volume for _, volume in mounts}.values()]
    pod["spec"] |= {name: template[name] for name in _CONNECTION_FIELDS if name in template}
    if selector := raw.strings(template, "nodeSelector"):  # The credentials may belong to the job's nodes.
        term = {"matchExpressions": [{"key": k, "operator": "In", "values": [v]} for k, v in selector.items()]}
        pod["spec"]["affinity"] = {"nodeAffinity": {_PREFERRED: [{"weight": 100, "preference": term}]}}
    metadata = add_worker_metadata(pod["metadata"], request.spec)
    # The API server refuses an AppArmor annotation for a container that the pod does not have.
    annotations = {k: v for k, v in raw.strings(metadata, "annotations").items() if not k.startswith("container.")}
    return pod | {"metadata": metadata | {"annotations": annotations}}


def _is_needed(mount: Raw, volume: Raw, url: str) -> bool:
    """Return whether a mount may have credentials or certificates, or has the directory of a `file://` URL."""
    return (
        not _CREDENTIAL_VOLUMES.isdisjoint(volume)
        or "secret" in (raw.text(raw.obj(volume, "csi"), "driver") or "")
        or (bool(volume) and url.startswith(f"file://{str(mount.get('mountPath')).rstrip('/')}/"))
    )


def find_holders(claim: str, pods: Iterable[Raw]) -> list[Raw]:
    """Return the pods that have the claim mounted on a node, running ones first."""
    holders = [
        pod
        for pod in pods
        if pod["spec"].get("nodeName")
        and _get_phase(pod) not in ("Succeeded", "Failed")
        and any((v.get("persistentVolumeClaim") or {}).get("claimName") == claim for v in _list_volumes(pod))
    ]
    return sorted(holders, key=lambda pod: _get_phase(pod) != "Running")


def get_access_modes(claim: Raw) -> Sequence[str]:
    """Return the access modes that a claim requests."""
    return list(claim["spec"].get("accessModes") or ())


def is_shared(claim: Raw) -> bool:
    """Return whether pods on several nodes can mount the claim."""
    return not {"ReadWriteMany", "ReadOnlyMany"}.isdisjoint(get_access_modes(claim))


def is_bound(claim: Raw) -> bool:
    """Return whether the claim has a volume."""
    return bool(claim["spec"].get("volumeName"))


def count_required_workers(spec: Raw) -> int:
    """Return the number of workers without which a job cannot train."""
    return int(raw.obj(spec, "elastic").get("minWorkers") or spec.get("workers") or 1)


def count_devices_for_binding(request: AccessRequest, claim: Raw) -> dict[str, str]:
    """Return the GPUs and other devices that the pod must request, which is usually none.

    The first pod of a ReadWriteOnce claim decides in which node or zone its volume is created. The workers could never
    start if that were a place without their devices.
    """
    if is_bound(claim) or is_shared(claim):
        return {}
    limits = parse_template(request.spec).trainer.limits
    workers = count_required_workers(request.spec)
    return {name: str(int(n) * workers) for name, n in limits.items() if "/" in name and str(n).isdigit() and int(n)}


def build_user(pod_spec: Raw, *, writable: bool, assigned_user_ids: bool) -> dict[str, Any]:
    """Return a security context with the trainer's user and groups. A job that runs as root gets the default user."""
    requested = {**raw.obj(pod_spec, "securityContext"), **raw.obj(get_trainer(pod_spec), "securityContext")}
    identity = {name: requested[name] for name in _IDENTITY_FIELDS if name in requested}
    if identity.get("runAsUser") == 0:
        del identity["runAsUser"]
    context = build_security_context(identity, assigned_user_ids=assigned_user_ids)
    # With fsGroup, the kubelet may change the group of every file on the volume.
    if not writable and "fsGroup" in context:
        del context["fsGroupChangePolicy"]
        context["supplementalGroups"] = [*context.get("supplementalGroups", ()), context.pop("fsGroup")]
    return context


def _choose_placement(request: AccessRequest, claim: Raw, holders: Sequence[Raw]) -> dict[str, Any]:
    """Return the scheduling fields that let the pod reach the volume."""
    pod_spec = build_user_pod_spec(request.spec)
    tolerations = raw.items(pod_spec, "tolerations")
    if holders and not is_shared(claim):
        # The scheduler does not know that such a volume is attached to a node, and would choose any other.
        cordoned = {"key": "node.kubernetes.io/unschedulable", "operator": "Exists", "effect": "NoSchedule"}
        return {
            "affinity": {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": [_select(holders[0]["spec"]["nodeName"])]}}},
            "tolerations": [*(holders[0]["spec"].get("tolerations") or ()), cordoned],
        }
    if is_bound(claim) and not is_shared(claim):
        # The volume's own affinity applies. Its node may have taints that only the job's pods tolerated.
        node = (claim["metadata"].get("annotations") or {}).get(_SELECTED_NODE)
        return {
            "affinity": node and {"nodeAffinity": {_PREFERRED: [{"weight": 100, "preference": _select(node)}]}},
            "tolerations": [*tolerations, {"operator": "Exists", "effect": "NoSchedule"}],
        }
    # Clusters add this toleration to the pods that request a GPU, and some have no other nodes.
    tolerations.append({"key": "nvidia.com/gpu", "operator": "Exists", "effect": "NoSchedule"})
    if is_bound(claim):  # The job's nodes may have been scaled down, and a shared volume needs none of them.
        return {"tolerations": tolerations}
    nodes = raw.obj(pod_spec, "affinity").get("nodeAffinity")
    return {
        "nodeSelector": pod_spec.get("nodeSelector"),
        "affinity": nodes and {"nodeAffinity": nodes},
        "tolerations": tolerations,
    }


def _select(node: str) -> dict[str, Any]:
    return {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}


def _get_phase(pod: Raw) -> str:
    return str((pod.get("status") or {}).get("phase") or "Pending")


def _list_volumes(pod: Raw) -> Sequence[Raw]:
    return list(pod["spec"].get("volumes") or ())
