"""Adds what `spec.inputs` and `spec.outputs` need to a worker pod, and turns a worker pod into the upload pod."""

from __future__ import annotations

from collections.abc import Iterator

from disttrain_contract import names, paths
from disttrain_operator.core.model import Job
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.meta import Manifest

UPLOAD_REQUESTS = {"cpu": "100m", "memory": "512Mi"}
_CREATE_STORE = 'mkdir -p -m 1777 "$0"; exec "$@"'
"""The jobs on a claim may run as different users."""
_COMPUTE_RESOURCES = ("cpu", "memory", "ephemeral-storage")


def list_secrets(job: Job) -> Iterator[tuple[Manifest, Manifest]]:
    """Yield a volume and a mount for each Secret. They are optional, because most pods transfer nothing."""
    secrets = sorted({artifact.secret for artifact in (*job.run.inputs, *job.run.outputs) if artifact.secret})
    for number, secret in enumerate(secrets):
        name = f"disttrain-secret-{number}"
        volume = {"name": name, "secret": {"secretName": secret, "optional": True}}
        yield volume, {"name": name, "mountPath": str(paths.ARTIFACT_SECRETS / secret), "readOnly": True}


def list_input_mounts(job: Job) -> Iterator[Manifest]:
    """Yield the mounts of the links to the inputs, and of their copies, which are outside the job's folder."""
    if job.run.inputs:
        store = {"name": "checkpoints", "subPath": paths.INPUT_COPIES}
        yield {"name": "scratch", "mountPath": str(paths.INPUTS), "subPath": "inputs"}
        yield store | {"mountPath": str(paths.INPUT_STORE)}
        yield store | {"mountPath": str(paths.READ_ONLY_INPUT_STORE), "readOnly": True}


def create_input_store(job: Job, spec: Manifest) -> Manifest:
    """Return the pod spec with an init container that also creates the folder of the copies, as for `job_folder`."""
    if not job.run.inputs:
        return spec
    store = next(m for m in spec["containers"][0]["volumeMounts"] if m.get("mountPath") == str(paths.INPUT_STORE))
    whole = {"name": store["name"], "mountPath": str(paths.CHECKPOINT_MOUNT)}

    def extend(installer: Manifest) -> Manifest:
        command = ["sh", "-c", _CREATE_STORE, str(paths.CHECKPOINT_MOUNT / paths.INPUT_COPIES), *installer["command"]]
        mounts = [*(mount for mount in installer["volumeMounts"] if mount != whole), whole]
        return installer | {"command": command, "volumeMounts": mounts}

    containers = [extend(c) if c.get("name") == names.INIT_CONTAINER else c for c in spec["initContainers"]]
    return spec | {"initContainers": containers}


def reduce_to_upload(spec: Manifest) -> Manifest:
    """Return a worker's pod spec without its devices, its large requests and the user's set-up of the training.

    It keeps the volumes, the identity and the placement, and the native sidecars, which may provide the network or a
    mount. The limits stay too, because a quota may require them.
    """

    def reduce(container: Manifest) -> Manifest:
        old = raw.obj(container, "resources")
        limits = {name: amount for name, amount in raw.obj(old, "limits").items() if name in _COMPUTE_RESOURCES}
        requests = {name: amount for name, amount in raw.obj(old, "requests").items() if name == "ephemeral-storage"}
        requests |= {name: _choose_request(limits.get(name), amount) for name, amount in UPLOAD_REQUESTS.items()}
        kept = {key: value for key, value in container.items() if key != "ports" and not key.endswith("Probe")}
        return kept | {"resources": {"requests": requests} | ({"limits": limits} if limits else {})}

    init_containers = [
        reduce(container) if container.get("name") == names.INIT_CONTAINER else container
        for container in spec["initContainers"]
        if container.get("name") == names.INIT_CONTAINER or _is_plain_sidecar(container)
    ]
    kept = {key: value for key, value in spec.items() if key not in ("resourceClaims", "resources", "schedulingGroup")}
    # Kubernetes adds these only to a pod that requests the devices, and this one may be confined to their nodes.
    devices = [name for name in raw.obj(raw.obj(spec["containers"][0], "resources"), "limits") if "/" in name]
    if devices:
        added = ({"key": name, "operator": "Exists", "effect": "NoSchedule"} for name in devices)
        kept["tolerations"] = [*raw.items(spec, "tolerations"), *added]
    return kept | {"initContainers": init_containers, "containers": [reduce(spec["containers"][0])]}


def _is_plain_sidecar(container: Manifest) -> bool:
    """Return whether an init container is a sidecar that needs no device."""
    resources = raw.obj(container, "resources")
    has_device = bool(resources.get("claims")) or not set(raw.obj(resources, "limits")) <= set(_COMPUTE_RESOURCES)
    return container.get("restartPolicy") == "Always" and not has_device


def _choose_request(limit: object, wanted: str) -> object:
    """Return the wanted request, unless it would exceed the limit."""
    parsed = quantity.parse(limit)
    return limit if parsed is not None and parsed < (quantity.parse(wanted) or 0) else wanted
