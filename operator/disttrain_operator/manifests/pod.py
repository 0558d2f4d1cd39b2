"""Builds the manifest of a worker pod.

`build_template` adds the fields that disttrain needs to the template that the user has asked for, and leaves the rest
unchanged. An init container copies the runtime from the operator's image. The agent then runs in the container
`trainer`, which is never restarted. `run` builds that container's environment, and `security` supplies the default
security settings.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any

from disttrain_contract import env, labels, names, paths
from disttrain_operator.core.admission import is_kept_on_one_node
from disttrain_operator.core.model import GangScheduler, Job
from disttrain_operator.core.workers.rank_label import has_rank_zero
from disttrain_operator.manifests import artifacts, quantity, raw
from disttrain_operator.manifests.edit_mounts import add_no_edit_mounts
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.job_folder import mount_job_folder
from disttrain_operator.manifests.meta import Manifest, build_owner_reference, child_labels
from disttrain_operator.manifests.run import container_env
from disttrain_operator.manifests.security import (
    DEFAULT_USER,
    build_container_security_context,
    build_security_context,
)
from disttrain_operator.manifests.template import TEMPLATE_PATH, list_containers, merge_templates

AGENT = [f"{paths.BUNDLE}/bin/sh", f"{paths.BUNDLE}/bin/start"]
"""The container's command, which finds the image's Python and runs the agent with it."""
BUNDLE_SOURCE = "/opt/bundle"
"""The bundle in the operator's image."""
SHARED_GIB_PER_GPU = 4
"""Room for the prefetched batches of a rank's data loader workers, and for NCCL's buffers."""
DEFAULT_REQUESTS = {"cpu": "50m", "memory": "256Mi"}
"""They keep a pod out of the QoS class BestEffort, and are small so that it still fits on a busy node."""
TOKEN_SECONDS = 3600
"""The lifetime of the projected token. The kubelet renews it after 80 % of that."""
TMP = "/tmp"
DEAD_NODE_SECONDS = 300
"""The Kubernetes default for tolerating a not-ready or unreachable node."""
MAX_WEIGHT = 100
"""The highest weight of a scheduling preference."""
SOURCE_VOLUME = "disttrain-source"
_REPLACEABLE_MOUNTS = frozenset({TMP, str(paths.SHARED_MEMORY)})
"""The runtime's mounts that a job may replace with its own."""
_RESERVED_TRAINER_FIELDS = {
    "command": "Move it to spec.command",
    "args": "Move it to spec.args",
    "restartPolicy": "Remove it, and see spec.recovery",
    "restartPolicyRules": "Remove it, and see spec.recovery",
    "terminationMessagePath": "Remove it",
}
_REPORT_OUTPUT = {"terminationMessagePolicy": "FallbackToLogsOnError"}
"""Puts the end of a failed container's log into the pod's status, from where it reaches the job's status."""
_PYTHON = re.compile(r"(.*/)?python[\d.]*t?")
_NAME_PART = r"[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*"
IMAGE_NAME = re.compile(
    rf"(([A-Za-z0-9.-]+|\[[0-9A-Fa-f:]+\])(:\d+)?/)?{_NAME_PART}(/{_NAME_PART})*(:\w[\w.-]{{0,127}})?(@[\w+.-]+:\w+)?",
    re.ASCII,
)
"""Matches every name that the kubelet accepts. The API server does not check the name at all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RuntimeImage:
    """The image from which worker pods copy the runtime. It must belong to the operator's release."""

    name: str = "local.invalid/disttrain/operator"
    pull_policy: str = "IfNotPresent"
    pull_secrets: tuple[str, ...] = ()
    """The names of Secrets in the job's namespace."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentEndpoint:
    """The parts of the operator's release that an agent needs: the URL and CA with which it connects, and its code."""

    url: str
    ca: str = ""
    """In PEM format, or empty for ws://."""
    image: RuntimeImage = field(default_factory=RuntimeImage)
    assigned_user_ids: bool = False
    """Whether the cluster assigns the user and group IDs of pods, as OpenShift does."""


def build_pod(job: Job, index: int, incarnation: int, endpoint: AgentEndpoint, avoid: Sequence[str] = ()) -> Manifest:
    """Return the manifest of one worker pod.

    Args:
        job: The job that owns the pod.
        index: The worker index, which determines the pod's name.
        incarnation: The current incarnation, for the pod's label.
        endpoint: Where the agent connects.
        avoid: The names of nodes that the scheduler should avoid if it can.

    Raises:
        SpecError: The spec cannot be turned into a valid pod.
    """
    name = names.pod_name(job.name, index)
    template = build_template(job, endpoint, index, avoid)
    if index == names.UPLOAD_INDEX:
        template["spec"] = artifacts.reduce_to_upload(template["spec"])
    metadata = template["metadata"]
    pod_labels = metadata["labels"] | {labels.WORKER_INDEX: str(index), labels.INCARNATION: str(incarnation)}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": job.namespace,
            "labels": set_rank_zero_label(pod_labels, is_rank_zero=has_rank_zero(job, index)),
            "annotations": metadata["annotations"]
            | {labels.JOB_UID: job.uid, labels.SPEC_GENERATION: str(job.generation), labels.OPERATOR_CA: endpoint.ca}
            | {labels.REVISION: str(job.status.revision.number if job.status.revision is not None else 0)},
            "ownerReferences": [build_owner_reference(job)],
        },
        "spec": add_no_edit_mounts(template["spec"]) | {"hostname": name, "subdomain": names.service_name(job.name)},
    }


def set_rank_zero_label(pod_labels: Mapping[str, str], *, is_rank_zero: bool) -> dict[str, str]:
    """Return the labels with or without the one that selects the pod of rank 0."""
    result = {name: value for name, value in pod_labels.items() if name != labels.RANK_ZERO}
    if is_rank_zero:
        result[labels.RANK_ZERO] = "true"
    return result


def build_template(job: Job, endpoint: AgentEndpoint, index: int = 0, avoid: Sequence[str] = ()) -> Manifest:
    """Return the job's effective pod template: the user's layers, and then disttrain's additions.

    The trainer is the first container. Other entries of the user's lists keep their positions, so that the API server's
    errors refer to the right ones, unless the runtime's init container must come first. Only environment variables
    depend on `index`.

    Raises:
        SpecError: The spec cannot be turned into a valid pod.
    """
    if job.template.type_error is not None:
        raise SpecError(*job.template.type_error)
    _check_reserved_fields(job)
    _check_image_names(job)
    return {
        "metadata": {
            "labels": {**job.labels, **job.template.labels, **child_labels(job), labels.COMPONENT: "worker"},
            "annotations": {"kubectl.kubernetes.io/default-container": names.CONTAINER, **job.template.annotations},
        },
        "spec": artifacts.create_input_store(job, mount_job_folder(job, _build_pod_spec(job, index, endpoint, avoid))),
    }


def _check_reserved_fields(job: Job) -> None:
    """Reject the settings that disttrain would otherwise have to overwrite."""
    requested = job.template.spec
    trainer = job.template.trainer.fields
    trainer_path = f"{TEMPLATE_PATH}.containers[{names.CONTAINER}]"
    if not job.template.trainer.image:
        raise SpecError("spec.image", f"is missing. Set it, or the image of the container named {names.CONTAINER}")
    if requested.get("restartPolicy", "Never") != "Never":
        problem = "must be Never, because disttrain restarts the workers. Remove it, and see spec.recovery"
        raise SpecError(f"{TEMPLATE_PATH}.restartPolicy", problem)
    for name in ("hostname", "hostnameOverride", "subdomain"):
        if name in requested:
            raise SpecError(f"{TEMPLATE_PATH}.{name}", "is set by disttrain for each worker. Remove it")
    for name, fix in _RESERVED_TRAINER_FIELDS.items():
        if trainer.get(name) and (name, trainer[name]) != ("terminationMessagePath", str(paths.TERMINATION_LOG)):
            raise SpecError(f"{trainer_path}.{name}", f"is set by disttrain, whose agent starts the program. {fix}")
    reserved = {mount["mountPath"] for mount in _list_runtime_mounts(job, set())} - _REPLACEABLE_MOUNTS
    if taken := sorted(reserved & _list_mount_paths(job)):
        raise SpecError("spec.volumeMounts", f"disttrain mounts its own volume at {taken[0]}. Choose another mountPath")


def _check_image_names(job: Job) -> None:
    for kind in ("containers", "initContainers"):
        for container in raw.objects(job.template.spec, kind):
            if (image := raw.text(container, "image")) and not IMAGE_NAME.fullmatch(image):
                name = container.get("name")
                path = "spec.image" if name == names.CONTAINER else f"{TEMPLATE_PATH}.{kind}[{name}].image"
                problem = "is an invalid image name. Write [REGISTRY/]NAME[:TAG][@DIGEST], with NAME in lowercase"
                raise SpecError(path, f"{image!r} {problem}")


def _build_pod_spec(job: Job, index: int, endpoint: AgentEndpoint, avoid: Sequence[str]) -> Manifest:
    requested = job.template.spec
    context = build_security_context(
        raw.obj(requested, "securityContext"), assigned_user_ids=endpoint.assigned_user_ids
    )
    wanted = job.template.trainer

    def secure(container: Mapping[str, Any]) -> Manifest:
        own = raw.obj(container, "securityContext")
        return {**container, "securityContext": build_container_security_context(own, context)}

    trainer = secure(_build_container(job, index, endpoint))
    installer = _build_init_container(job, endpoint.image, trainer, context)
    volumes, mounts = _build_runtime_storage(job)
    trainer["volumeMounts"] = [*wanted.mounts, *mounts]
    installer["volumeMounts"] = [dict(mount) for mount in mounts if mount["mountPath"] == str(paths.BUNDLE)]
    defaults: Manifest = {
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": job.spec.grace_seconds,
    }
    if not (requested.get("serviceAccountName") or requested.get("serviceAccount")):
        defaults["automountServiceAccountToken"] = False  # An account that the job names decides for itself.
    if requested.get("hostNetwork"):
        defaults["dnsPolicy"] = "ClusterFirstWithHostNet"  # Otherwise the agent could not resolve the operator.
    init_containers = [
        _REPORT_OUTPUT | secure(each) | {"env": _build_init_env(job, index, raw.items(each, "env"))}
        for each in raw.items(requested, "initContainers")
    ]
    secrets = raw.items(requested, "imagePullSecrets")
    extended = {
        "imagePullSecrets": [*secrets, *(s for n in endpoint.image.pull_secrets if (s := {"name": n}) not in secrets)],
        "tolerations": _build_tolerations(raw.items(requested, "tolerations")),
        "affinity": _add_node_avoidance(_add_volume_affinity(job, raw.obj(requested, "affinity")), avoid),
    }
    return {
        **defaults,
        **requested,
        **{name: value for name, value in extended.items() if value},
        "restartPolicy": "Never",
        "securityContext": context,
        "initContainers": [*init_containers, installer],
        "containers": [trainer, *(secure(c) for c in requested["containers"] if c is not wanted.fields)],
        "volumes": [*raw.items(requested, "volumes"), *volumes],
    }


def _build_init_env(job: Job, index: int, own: Sequence[Any]) -> list[Manifest]:
    """Return the `env` of a user's init container. Its own variables come last, so that they can refer to ours.

    There is no rank, because a pod gets its ranks only when the group forms, and they may change.
    """
    values = {"JOB": job.name, "WORKER_INDEX": str(index), "WORKERS": str(job.spec.workers)}
    variables = {env.PREFIX + name: value for name, value in values.items()}
    if job.spec.has_storage:
        variables[env.JOB_DIR] = str(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name))
    taken = [variable.get("name") for variable in own if isinstance(variable, Mapping)]
    return [*({"name": name, "value": value} for name, value in variables.items() if name not in taken), *own]


def _add_volume_affinity(job: Job, requested: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add an affinity that puts all of the job's pods on one node if the volume can attach to only one.

    On another node the kubelet would wait for the volume without reporting why. The first pod matches its own term, so
    it can go anywhere.
    """
    if not is_kept_on_one_node(job):
        return requested
    pods = raw.obj(requested, "podAffinity")
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {labels.JOB: job.name}}}
    return {**requested, "podAffinity": {**pods, required: [term]}}


def _build_tolerations(requested: list[Manifest]) -> list[Manifest]:
    """Return the job's tolerations, amended so that a pod that tolerates everything still leaves a dead node.

    The first matching toleration applies, so the Kubernetes defaults are inserted before an unlimited wildcard.
    """
    wildcards = (i for i, t in enumerate(requested) if not t.get("key") and t.get("effect") in (None, "", "NoExecute"))
    position = next((i for i in wildcards if requested[i].get("tolerationSeconds") is None), None)
    if position is None:
        return requested
    limited = [
        {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": DEAD_NODE_SECONDS}
        for key in ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
    ]
    return [*requested[:position], *limited, *requested[position:]]


def _add_node_avoidance(requested: Mapping[str, Any], avoid: Sequence[str]) -> Manifest:
    """Add a preference of the highest weight against the nodes in `avoid`.

    A job must still run on a single node, and some autoscalers add no node for a pod that is constrained by node
    names. `core.recovery.avoidance` decides where a requirement is needed all the same.
    """
    if not avoid:
        return dict(requested)
    nodes = raw.obj(requested, "nodeAffinity")
    preferred = "preferredDuringSchedulingIgnoredDuringExecution"
    term = {"weight": MAX_WEIGHT, "preference": {"matchFields": _build_exclusions(avoid)}}
    return {**requested, "nodeAffinity": {**nodes, preferred: [*raw.items(nodes, preferred), term]}}


def exclude_nodes(pod: Manifest, excluded: Sequence[str], annotation: str = labels.EXCLUDED_NODES) -> Manifest:
    """Return the pod with a requirement against these nodes, and with an annotation that lists them.

    Karpenter adds no node for such a pod. It refuses both `matchFields` and the hostname label in a required term, and
    no other standard label identifies a node. Its users need the settings in docs/admin/scheduling.md.
    """
    affinity = raw.obj(pod["spec"], "affinity")
    nodes = raw.obj(affinity, "nodeAffinity")
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    terms = [
        {**term, "matchFields": [*raw.items(term, "matchFields"), *_build_exclusions(excluded)]}
        for term in raw.items(raw.obj(nodes, required), "nodeSelectorTerms") or [{}]
    ]
    affinity = {**affinity, "nodeAffinity": {**nodes, required: {"nodeSelectorTerms": terms}}}
    annotations = pod["metadata"]["annotations"] | {annotation: " ".join(excluded)}
    metadata = pod["metadata"] | {"annotations": annotations}
    return {**pod, "metadata": metadata, "spec": pod["spec"] | {"affinity": affinity}}


def pin_image(pod: Manifest, digest: str) -> Manifest:
    """Return the pod with a digest after the trainer's image name, also in other containers of that image."""
    name = pod["spec"]["containers"][0]["image"]
    pinned = {
        kind: [each | {"image": f"{name}@{digest}"} if each.get("image") == name else each for each in containers]
        for kind, containers in pod["spec"].items()
        if kind in ("containers", "initContainers")
    }
    return {**pod, "spec": pod["spec"] | pinned}


def prefer_node(pod: Manifest, node: str) -> Manifest:
    """Return the pod with a preference of the highest weight for a node."""
    affinity = raw.obj(pod["spec"], "affinity")
    nodes = raw.obj(affinity, "nodeAffinity")
    preferred = "preferredDuringSchedulingIgnoredDuringExecution"
    preference = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}
    terms = [*raw.items(nodes, preferred), {"weight": MAX_WEIGHT, "preference": preference}]
    return {**pod, "spec": pod["spec"] | {"affinity": {**affinity, "nodeAffinity": {**nodes, preferred: terms}}}}


def _build_exclusions(nodes: Sequence[str]) -> list[Manifest]:
    # The hostname label may differ from the node's name. The API server allows one name per entry and ANDs them.
    return [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]


def _build_init_container(
    job: Job, image: RuntimeImage, trainer: Mapping[str, Any], pod_context: Mapping[str, Any]
) -> Manifest:
    """Return the container that copies the bundle.

    It has the trainer's CPU and memory settings. Kubernetes takes the maximum of the two, so the pod's size and QoS
    class stay the same, and a quota that requires these settings accepts it.
    """
    uses_git = job.run.source is not None and job.run.source.repository
    parts = ["bin", "lib", "packages", "tools", "pip.zip"]
    transfers = (*job.run.inputs, *job.run.outputs)
    uses_bucket = job.run.checkpoint.remote or not all(each.is_on_hub for each in transfers)
    parts += [*(["remote"] if uses_bucket else []), *(["git"] if uses_git else [])]
    parts += ["hub"] if any(each.is_on_hub for each in transfers) else []
    container: Manifest = {
        "name": names.INIT_CONTAINER,
        "image": image.name,
        "imagePullPolicy": image.pull_policy,
        "command": ["cp", "-R", *(f"{BUNDLE_SOURCE}/{part}" for part in parts), str(paths.BUNDLE)],
        "workingDir": "/",
        **_REPORT_OUTPUT,
        "securityContext": build_container_security_context() | {"readOnlyRootFilesystem": True},
    }
    user = trainer["securityContext"].get("runAsUser", pod_context.get("runAsUser"))
    if user == 0 or (user is None and not trainer["securityContext"]["runAsNonRoot"]):
        user = DEFAULT_USER
    if user != pod_context.get("runAsUser"):  # The trainer must own the files, unless it is root.
        container["securityContext"]["runAsUser"] = user
    if resources := get_compute_resources(trainer):
        container["resources"] = resources
    return container


def get_compute_resources(container: Mapping[str, Any]) -> Manifest:
    """Return a container's requests and limits, other than for devices."""
    resources = {
        kind: {name: amount for name, amount in amounts.items() if name in ("cpu", "memory", "ephemeral-storage")}
        for kind, amounts in raw.obj(container, "resources").items()
        if kind in ("requests", "limits")
    }
    return {kind: amounts for kind, amounts in resources.items() if amounts}


def add_default_requests(pod: Manifest) -> Manifest | None:
    """Return the pod with `DEFAULT_REQUESTS`, or None if it has CPU or memory settings of its own.

    They go to the init container. That determines the pod's QoS class and minimum size as well, and the trainer still
    gets the defaults of a LimitRange.

    Volcano ignores pod-level settings, and binds pods without requests one by one instead of as a gang. So if its pod
    has only those, the init container repeats them.
    """
    spec = pod["spec"]
    pod_level = _get_cpu_and_memory(spec)
    is_volcano = pod["metadata"]["labels"].get(labels.GANG) == GangScheduler.VOLCANO
    if any(map(_get_cpu_and_memory, list_containers(spec))) or (pod_level and not is_volcano):
        return None
    installer = {"name": names.INIT_CONTAINER, "resources": {"requests": pod_level or DEFAULT_REQUESTS}}
    return merge_templates(pod, {"spec": {"initContainers": [installer]}})


def _get_cpu_and_memory(owner: Mapping[str, Any]) -> Manifest:
    """Return the requests of a container or a pod, which default to its limits."""
    resources = raw.obj(owner, "resources")
    amounts = {**raw.obj(resources, "limits"), **raw.obj(resources, "requests")}
    return {name: amount for name, amount in amounts.items() if name in DEFAULT_REQUESTS}


def find_explicit_python(job: Job) -> str | None:
    """Return the interpreter that the command names by path or version. The agent must use it to fork ranks."""
    program = next(iter(job.run.command), "")
    return program if _PYTHON.fullmatch(program) and program not in ("python", "python3") else None


def _build_container(job: Job, index: int, endpoint: AgentEndpoint) -> Manifest:
    pod_name = names.pod_name(job.name, index)
    container: Manifest = {
        **_REPORT_OUTPUT,  # An agent that cannot start writes no message.
        **job.template.trainer.fields,
        "command": list(AGENT),
        "env": container_env(job, pod_name, index, operator_url=endpoint.url, operator_ca=endpoint.ca),
        "terminationMessagePath": str(paths.TERMINATION_LOG),
    }
    if python := find_explicit_python(job):
        container["args"] = [python]
    return container


def shared_memory_size(job: Job) -> str:
    """Return the size of /dev/shm: `spec.sharedMemory`, or else half of the memory limit, or else by GPUs.

    Shared memory counts against the memory limit. The container runtime's default would be 64 MiB.
    """
    if job.template.shared_memory is not None:
        return job.template.shared_memory
    limits = job.template.trainer.limits
    if (memory := quantity.parse(limits.get("memory"))) is not None:
        return quantity.format_mebibytes(int(memory) // 2)
    gpus = sum(int(quantity.parse(count) or 0) for name, count in limits.items() if name.endswith("/gpu"))
    return f"{max(1, gpus * SHARED_GIB_PER_GPU)}Gi"


def _build_runtime_storage(job: Job) -> tuple[list[Manifest], list[Manifest]]:
    """Return the runtime's volumes and the trainer's mounts of them. A name that the job uses itself gets a prefix."""
    user_mounts = _list_mount_paths(job)
    mounts = [mount for mount in _list_runtime_mounts(job, user_mounts) if mount["mountPath"] not in user_mounts]
    used = {m.get("name") for c in list_containers(job.template.spec) for m in raw.objects(c, "volumeMounts")}
    taken = {volume.get("name") for volume in raw.objects(job.template.spec, "volumes")}
    needed = {mount["name"] for mount in mounts} | (used - taken)
    volumes = [volume for volume in _list_runtime_volumes(job) if volume["name"] in needed]
    for entry in (*volumes, *mounts):
        if entry["name"] in taken:
            entry["name"] = f"disttrain-{entry['name']}"
    return volumes, mounts


def _list_mount_paths(job: Job) -> set[str]:
    return {str(PurePosixPath("/", mount.get("mountPath", ""))) for mount in job.template.trainer.mounts}


def _list_runtime_volumes(job: Job) -> Iterator[Manifest]:
    if job.spec.claim is not None:
        yield {"name": "checkpoints", "persistentVolumeClaim": {"claimName": job.spec.claim.name}}
    elif job.spec.is_remote_only:
        yield {"name": "checkpoints", "emptyDir": {}}
    if (source := _build_source_volume(job)) is not None:
        yield source
    yield from (volume for volume, _ in artifacts.list_secrets(job))
    yield {"name": "disttrain", "emptyDir": {}}
    yield {"name": "scratch", "emptyDir": {}}
    yield {"name": "shared-memory", "emptyDir": {"medium": "Memory", "sizeLimit": shared_memory_size(job)}}
    token = {"path": paths.TOKEN_FILE.name, "audience": names.TOKEN_AUDIENCE, "expirationSeconds": TOKEN_SECONDS}
    annotations = [
        {"path": file.name, "fieldRef": {"fieldPath": f"metadata.annotations['{key}']"}}
        for file, key in ((paths.OPERATOR_CA_FILE, labels.OPERATOR_CA), (paths.REVISION_FILE, labels.REVISION))
    ]
    yield {
        "name": "token",
        "projected": {"sources": [{"serviceAccountToken": token}, {"downwardAPI": {"items": annotations}}]},
    }


def _build_source_volume(job: Job) -> Manifest | None:
    """Return the ConfigMap or the Secret of `spec.source`. It is optional, because only the first pod reads it."""
    source = job.run.source
    if source is not None and source.config_map:
        return {"name": SOURCE_VOLUME, "configMap": {"name": source.config_map, "optional": True}}
    if source is not None and source.secret:
        return {"name": SOURCE_VOLUME, "secret": {"secretName": source.secret, "optional": True}}
    return None


def _list_runtime_mounts(job: Job, user_mounts: Set[str]) -> Iterator[Manifest]:
    if job.spec.has_storage:
        yield {"name": "checkpoints", "mountPath": str(paths.CHECKPOINT_MOUNT)}
    if _build_source_volume(job) is not None:
        yield {"name": SOURCE_VOLUME, "mountPath": str(paths.SOURCE_MOUNT), "readOnly": True}
    yield from (mount for _, mount in artifacts.list_secrets(job))
    yield from artifacts.list_input_mounts(job)
    yield {"name": "disttrain", "mountPath": str(paths.BUNDLE)}
    yield {"name": "scratch", "mountPath": str(paths.SCRATCH)}
    yield {"name": "scratch", "mountPath": TMP, "subPath": "tmp"}
    user_paths = {PurePosixPath(path) for path in user_mounts}
    parents_in_scratch = {folder for mount in user_paths for folder in mount.parents if paths.SCRATCH in folder.parents}
    # The container runtime would create these parents of a user's mount as root, making them unwritable.
    for folder in sorted(parents_in_scratch):
        if user_paths.isdisjoint((folder, *folder.parents)):
            yield {"name": "scratch", "mountPath": str(folder), "subPath": str(folder.relative_to(paths.SCRATCH))}
    yield {"name": "shared-memory", "mountPath": str(paths.SHARED_MEMORY)}
    yield {"name": "token", "mountPath": str(paths.TOKEN_DIR), "readOnly": True}
