"""The checks of `disttrain doctor`. Each is a pure function of a `ClusterState`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any

from disttrain.sdk import errors, pending
from disttrain.sdk.doctor.state import ClusterState, Unknown, get_environment
from disttrain.sdk.job import GPU_SUFFIX, Job
from disttrain.sdk.nodes import Node, describe_device_plugin
from disttrain.sdk.permissions import REQUIRED
from disttrain.sdk.run import storage
from disttrain.sdk.run.options import DEFAULT_VOLUME
from disttrain.sdk.runtimes import describe_runtime_problem
from disttrain_api.crd import crd
from disttrain_contract import labels
from disttrain_operator.core.admission import CONTROLLER_NAME
from disttrain_operator.core.wording import format_count
from disttrain_operator.manifests import quantity
from disttrain_operator.manifests.meta import parse_time

Raw = Mapping[str, Any]

MIN_KUBERNETES = (1, 29)
"""The chart's kubeVersion."""
RESPONSE_TIME = timedelta(minutes=2)
"""How long a job may lack a status, or a claim a volume. It allows for a difference between the clocks."""
NVIDIA_GPU = "nvidia.com/gpu"
_UPGRADE = "upgrade the operator's chart, which includes the CRD (disttrain unpack writes the chart of this version)"
_GPU_LABELS = (
    "nvidia.com/gpu.present", "feature.node.kubernetes.io/pci-10de.present", "cloud.google.com/gke-accelerator",
    "k8s.amazonaws.com/accelerator", "kubernetes.azure.com/accelerator", "karpenter.k8s.aws/instance-gpu-count",
)  # fmt: skip
"""Labels with which cloud providers and Node Feature Discovery mark a node that has a GPU."""
_NEEDED_BY_EVERY_JOB = frozenset(
    {"pods", "count/pods", "persistentvolumeclaims", "count/persistentvolumeclaims", "requests.storage",
     f"count/{labels.PLURAL}.{labels.GROUP}"}
)  # fmt: skip
_COMPUTE = re.compile(r"(?:(requests|limits)\.)?(cpu|memory)")
_NEEDED_BY_SOME_JOBS = re.compile(r"requests\..+|limits\..+|cpu|memory|(count/)?services|.*\.storageclass\..*")
_MAX_LISTED = 3


class Severity(StrEnum):
    """The result of a check."""

    OK = "ok"
    UNKNOWN = "unknown"
    """It could not be checked, usually for lack of permissions."""
    WARNING = "warning"
    """Some jobs will not run, or will be limited."""
    ERROR = "error"
    """`disttrain run` cannot work."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One result of a check. Each warning and error has a fix."""

    check: str
    status: Severity
    message: str
    fix: str = ""


def run_checks(state: ClusterState, now: datetime, *, gpus: int = 0) -> list[Finding]:
    """Return the findings of all checks. `gpus` is the number of GPUs that a worker must be able to get."""
    return [
        *check_cluster(state),
        *check_crd(state),
        *check_operator(state, now),
        *check_storage(state, now),
        *check_nodes(state),
        *check_gpus(state, gpus),
        *check_quotas(state, gpus),
        *check_pods(state),
        *check_dns(state),
        *check_runtimes(state),
        *check_permissions(state),
    ]


def _report_unknown(check: str, unknown: Unknown) -> Finding:
    is_fixed_by_role = check in ("storage", "nodes") and unknown.reason.startswith("you may not")
    fix = "to check it, ask for a ClusterRoleBinding to disttrain-cluster-viewer" if is_fixed_by_role else ""
    return Finding(check, Severity.UNKNOWN, f"not checked, because {unknown.reason}", fix)


def _format_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more


def _is_overdue(obj: Raw, now: datetime) -> bool:
    created = parse_time(obj["metadata"].get("creationTimestamp"))
    return created is not None and now - created > RESPONSE_TIME


def check_cluster(state: ClusterState) -> Iterator[Finding]:
    """Check the version of Kubernetes, and that the namespace exists."""
    if isinstance(state.version, Unknown):
        yield _report_unknown("cluster", state.version)
    elif tuple(map(int, re.findall(r"\d+", state.version)[:2])) < MIN_KUBERNETES:
        minimum = ".".join(map(str, MIN_KUBERNETES))
        yield Finding("cluster", Severity.ERROR, f"Kubernetes {state.version} is too old", f"upgrade to {minimum}")
    else:
        yield Finding("cluster", Severity.OK, f"Kubernetes {state.version}")
    if state.has_namespace is False:
        fix = f"choose another one with -n, or run kubectl create namespace {state.namespace}"
        yield Finding("cluster", Severity.ERROR, f"namespace {state.namespace} does not exist", fix)


def check_crd(state: ClusterState) -> Iterator[Finding]:
    """Check that the cluster serves the job API in this client's version, with all of its fields."""
    if isinstance(state.api_versions, Unknown):
        yield _report_unknown("crd", state.api_versions)
    elif not state.api_versions:
        yield Finding("crd", Severity.ERROR, f"the cluster does not serve {labels.KIND}", errors.NOT_INSTALLED)
    elif labels.VERSION not in state.api_versions:
        message = f"the cluster serves {', '.join(state.api_versions)}, but this client needs {labels.VERSION}"
        yield Finding("crd", Severity.ERROR, message, "install the client from the same release as the operator")
    elif isinstance(state.schema, Unknown):
        message = f"{labels.API_VERSION} is served, but its fields were not checked, because {state.schema.reason}"
        yield Finding("crd", Severity.UNKNOWN, message)
    elif missing := list(_list_missing_fields(crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"], state.schema)):
        severity = Severity.ERROR if "spec.source" in missing else Severity.WARNING
        yield Finding(
            "crd", severity, f"the CRD is older than this client: it lacks {_format_names(missing)}", _UPGRADE
        )
    else:
        yield Finding("crd", Severity.OK, f"{labels.API_VERSION} is served with all fields that this client uses")


def _list_missing_fields(expected: Raw, actual: Raw, path: str = "") -> Iterator[str]:
    fields = actual.get("items", actual).get("properties") or {}
    for name, schema in (expected.get("items", expected).get("properties") or {}).items():
        if not path and name not in ("spec", "status"):
            continue
        if name in fields:
            yield from _list_missing_fields(schema, fields[name], f"{path}{name}.")
        else:
            yield path + name


def check_operator(state: ClusterState, now: datetime) -> Iterator[Finding]:
    """Check that exactly one operator watches the namespace, and that it is ready.

    A job without a status shows a problem even to a user who may not read the operator's Deployment.
    """
    ignored = [] if isinstance(state.jobs, Unknown) else [j for j in map(Job, state.jobs) if _is_ignored(j, now)]
    release = state.installation
    if ignored:
        names = _format_names([job.name for job in ignored])
        logs = f"kubectl logs -n {release.operator_namespace} deployment/{release.operator_name}" if release else ""
        fix = f"see its logs, or ask an administrator to: {logs}" if logs else "ask an administrator to check it"
        yield Finding("operator", Severity.ERROR, f"no operator has responded to job {names}", fix)
    if not isinstance(state.operators, Unknown):
        yield from _check_deployments(state.operators, state.namespace)
    elif release is not None:
        message = (
            f"version {release.version} is installed in namespace {release.operator_namespace}, but its health was "
            f"not checked, because {state.operators.reason}"
        )
        yield Finding("operator", Severity.UNKNOWN, message)
    elif not ignored:
        yield _report_unknown("operator", state.operators)
    is_served = not isinstance(state.api_versions, Unknown) and bool(state.api_versions)
    is_installed = (
        is_served
        if isinstance(state.operators, Unknown)
        else any(_is_watching(deployment, state.namespace) for deployment in state.operators)
    )
    if release is None and is_installed:
        message = f"no release has published its settings for namespace {state.namespace}, which run and cp need"
        fix = "upgrade the operator's chart, and add the namespace to watchNamespaces if that value is set"
        yield Finding("operator", Severity.ERROR, message, fix)
    elif release is not None and not release.default_image:
        fix = "pass --image to disttrain run, or set the chart's defaultImage"
        yield Finding("operator", Severity.WARNING, "the cluster has no default image for jobs", fix)


def _is_ignored(job: Job, now: datetime) -> bool:
    is_ours = job.spec.get("managedBy") in (None, CONTROLLER_NAME)
    return is_ours and not job.has_status and not job.deleting and _is_overdue(job.raw, now)


def _check_deployments(operators: Sequence[Raw], namespace: str) -> Iterator[Finding]:
    watching = [deployment for deployment in operators if _is_watching(deployment, namespace)]
    if not operators:
        yield Finding("operator", Severity.ERROR, "the operator is not installed", errors.NOT_INSTALLED)
    elif not watching:
        fix = "choose a watched namespace with -n, or add this one to the chart's watchNamespaces"
        yield Finding("operator", Severity.ERROR, f"no operator watches namespace {namespace}", fix)
    elif len(watching) > 1:
        names = _format_names([f"{d['metadata']['namespace']}/{d['metadata']['name']}" for d in watching])
        fix = "uninstall all but one, or give them different watchNamespaces"
        yield Finding("operator", Severity.ERROR, f"several operators watch namespace {namespace}: {names}", fix)
    else:
        yield _check_replicas(watching[0])


def _is_watching(deployment: Raw, namespace: str) -> bool:
    watched = get_environment(deployment).get("DISTTRAIN_WATCH_NAMESPACES")
    return not watched or namespace in watched.split(",")


def _check_replicas(deployment: Raw) -> Finding:
    name = deployment["metadata"]["name"]
    namespace = deployment["metadata"]["namespace"]
    desired = deployment["spec"].get("replicas", 1)
    ready = (deployment.get("status") or {}).get("readyReplicas", 0)
    version = (deployment["metadata"].get("labels") or {}).get("app.kubernetes.io/version", "unknown")
    message = f"{namespace}/{name} (version {version}) has {ready} of {format_count(desired, 'replica')} ready"
    if not desired:
        return Finding(
            "operator", Severity.ERROR, message, f"kubectl scale -n {namespace} deployment/{name} --replicas 2"
        )
    if ready < desired:
        fix = f"see why its pods are not ready: kubectl describe pods -n {namespace} -l {labels.COMPONENT}=operator"
        return Finding("operator", Severity.WARNING if ready else Severity.ERROR, message, fix)
    return Finding("operator", Severity.OK, message)


def check_storage(state: ClusterState, now: datetime) -> Iterator[Finding]:
    """Check the StorageClass that `run` would choose for several workers, and the claims of existing jobs."""
    if state.installation is not None and (url := state.installation.default_storage_url):
        yield Finding("storage", Severity.UNKNOWN, f"runs use {url}; whether they can access it shows in the first run")
    elif isinstance(state.storage_classes, Unknown):
        yield _report_unknown("storage", state.storage_classes)
    else:
        yield _check_storage_classes(state.storage_classes, state)
    claims = () if isinstance(state.claims, Unknown) else state.claims
    jobs = () if isinstance(state.jobs, Unknown) else map(Job, state.jobs)
    # A claim of a suspended or an unschedulable job can be Pending only because no pod uses it yet.
    waiting = {job.name for job in jobs if job.state == "WaitingForVolume"}
    for claim in claims:
        name = claim["metadata"]["name"]
        job_name = (claim["metadata"].get("labels") or {}).get(labels.JOB)
        if job_name in waiting and (claim.get("status") or {}).get("phase") != "Bound" and _is_overdue(claim, now):
            fix = f"its events give the cause: kubectl describe pvc {name} -n {state.namespace}"
            yield Finding("storage", Severity.WARNING, f"claim {name} has no volume", fix)


def _check_storage_classes(classes: Sequence[Raw], state: ClusterState) -> Finding:
    if not classes:
        fix = "install a CSI driver with a StorageClass, preferably for ReadWriteMany, or use run --claim or --storage"
        return Finding("storage", Severity.ERROR, "the cluster has no StorageClass", fix)
    preferred = state.installation.default_storage_class if state.installation is not None else ""
    try:
        choice = storage.choose_storage(
            DEFAULT_VOLUME | ({"storageClassName": preferred} if preferred else {}), 2, classes
        )
    except errors.BadInput as error:
        fix = f"set the chart's defaultStorageClass, or in disttrain run {error.hint}"
        return Finding("storage", Severity.ERROR, str(error), fix)
    name = choice.volume.get("storageClassName") or storage.find_default_class(classes)
    if choice.is_guess:
        bound = () if isinstance(state.claims, Unknown) else (c for c in state.claims if c["spec"].get("volumeName"))
        if not any(
            c["spec"].get("storageClassName") == name and storage.SHARED in c["spec"]["accessModes"] for c in bound
        ):
            message = f"jobs use StorageClass {name}; whether it supports {storage.SHARED} shows in the first run"
            return Finding("storage", Severity.UNKNOWN, message)
    elif storage.SHARED not in choice.volume["accessModes"]:
        if not isinstance(state.nodes, Unknown) and len(state.nodes) == 1:
            return Finding("storage", Severity.OK, f"jobs use StorageClass {name}, which is enough for a single node")
        fix = f"to train on several nodes, set the chart's defaultStorage, or use a StorageClass for {storage.SHARED}"
        return Finding("storage", Severity.WARNING, f"each job stays on one node: {choice.note}", fix)
    return Finding("storage", Severity.OK, f"jobs use StorageClass {name}, which supports {storage.SHARED}")


def check_nodes(state: ClusterState) -> Iterator[Finding]:
    """Check that a job without tolerations can be placed on a node."""
    if isinstance(state.nodes, Unknown):
        yield _report_unknown("nodes", state.nodes)
        return
    nodes = [Node(raw) for raw in state.nodes]
    available = [node for node in nodes if node.is_available]
    usable = [node for node in available if not node.list_untolerated_taints({})]
    if not available:
        fix = "add a node, or see why the nodes are not ready or cordoned: kubectl describe nodes"
        yield Finding("nodes", Severity.ERROR, "no node is available", fix)
    elif not usable:
        taints = _format_names(sorted({taint for node in available for taint in node.list_untolerated_taints({})}))
        fix = "add a node without a taint, or set spec.tolerations in a job file"
        yield Finding("nodes", Severity.WARNING, f"every available node has a taint ({taints})", fix)
    else:
        yield Finding("nodes", Severity.OK, f"{len(usable)} of {format_count(len(nodes), 'node')} can run any job")


def check_gpus(state: ClusterState, required: int) -> Iterator[Finding]:
    """Check which GPUs the nodes offer. Having none is a problem only if some are required."""
    if isinstance(state.nodes, Unknown):
        yield _report_unknown("gpus", state.nodes)
        return
    nodes = [node for node in map(Node, state.nodes) if node.is_available]
    offering = [node for node in nodes if _list_gpu_resources(node)]
    for resource in sorted({name for node in offering for name in _list_gpu_resources(node)}):
        yield _check_gpu_nodes(resource, [node for node in offering if node.get_allocatable(resource)])
    if name := _find_gpu_class(state):  # Nodes do not list the devices of a DRA driver.
        yield Finding("gpus", Severity.OK, f"DeviceClass {name} serves {NVIDIA_GPU}. Its GPUs were not counted")
        return
    largest = max((node.get_allocatable(NVIDIA_GPU) for node in nodes), default=0)
    unused = [node.name for node in nodes if node not in offering and _has_gpu_hardware(node)]
    if unused:
        message = f"node {_format_names(unused)} has GPUs, but does not offer {NVIDIA_GPU}"
        fix = "install the NVIDIA driver and device plugin, or check the plugin's pod on that node"
        yield Finding("gpus", Severity.WARNING, message, fix)
    if required > largest:
        message = f"the largest node has {largest} {NVIDIA_GPU}" if largest else f"no node offers {NVIDIA_GPU}"
        fix = "use more workers with fewer GPUs each" if largest else describe_device_plugin(NVIDIA_GPU)
        yield Finding("gpus", Severity.ERROR, f"{message}, but --gpus is {required}", fix)
    elif not offering and not unused:
        fix = f"to use GPUs, {describe_device_plugin(NVIDIA_GPU)}"
        yield Finding("gpus", Severity.OK, f"no node offers {NVIDIA_GPU}, so jobs can use only CPUs", fix)


def _find_gpu_class(state: ClusterState) -> str | None:
    """Return the DeviceClass through which Dynamic Resource Allocation serves requests for NVIDIA's GPUs."""
    classes = () if isinstance(state.device_classes, Unknown) else state.device_classes
    names = (each["metadata"]["name"] for each in classes if each["spec"].get("extendedResourceName") == NVIDIA_GPU)
    return next(names, None)


def _check_gpu_nodes(resource: str, nodes: Sequence[Node]) -> Finding:
    message = (
        f"{sum(node.get_allocatable(resource) for node in nodes)} {resource} on {format_count(len(nodes), 'node')}"
    )
    # Most clusters add this toleration to each pod that requests the resource.
    spec = {"tolerations": [{"key": resource, "operator": "Exists"}]}
    if all(node.list_untolerated_taints(spec) for node in nodes):
        taints = _format_names(sorted({taint for node in nodes for taint in node.list_untolerated_taints(spec)}))
        fix = "add it to spec.tolerations in a job file, and pass that to disttrain run -f"
        return Finding("gpus", Severity.WARNING, f"{message}, but only with a taint ({taints})", fix)
    return Finding("gpus", Severity.OK, message)


def _list_gpu_resources(node: Node) -> list[str]:
    names = (name for name in node.allocatable if name.endswith(GPU_SUFFIX) or name.startswith("nvidia.com/"))
    return [name for name in names if node.get_allocatable(name)]


def _has_gpu_hardware(node: Node) -> bool:
    return NVIDIA_GPU in node.allocatable or any(node.labels.get(label, "false") != "false" for label in _GPU_LABELS)


def check_quotas(state: ClusterState, gpus: int) -> Iterator[Finding]:
    """Check that the namespace's quotas have room for a job, and whether they demand resource settings."""
    if isinstance(state.quotas, Unknown):
        yield _report_unknown("quotas", state.quotas)
        return
    findings = [
        finding
        for quota in state.quotas
        for finding in (*_check_usage(quota, state.namespace, gpus), *_check_required_settings(quota, state))
    ]
    names = _format_names([quota["metadata"]["name"] for quota in state.quotas])
    summary = f"ResourceQuota {names} has room for a job" if names else "the namespace has no ResourceQuota"
    yield from findings or [Finding("quotas", Severity.OK, summary)]


def _check_usage(quota: Raw, namespace: str, gpus: int) -> Iterator[Finding]:
    name = quota["metadata"]["name"]
    status = quota.get("status") or {}
    is_scoped = bool(quota["spec"].get("scopes") or quota["spec"].get("scopeSelector"))
    gpu_quota = f"requests.{NVIDIA_GPU}"
    needed = {"requests.storage": quantity.parse(DEFAULT_VOLUME["size"]), gpu_quota: gpus}
    for resource, limit in sorted((status.get("hard") or {}).items()):
        used = (status.get("used") or {}).get(resource, "0")
        free = (quantity.parse(limit) or 0) - (quantity.parse(used) or 0)
        is_needed = resource in _NEEDED_BY_EVERY_JOB or (resource == gpu_quota and gpus > 0)
        if (free > 0 and free >= (needed.get(resource) or 0)) or not (
            is_needed or _NEEDED_BY_SOME_JOBS.fullmatch(resource)
        ):
            continue
        if resource.endswith(("requests.storage", "persistentvolumeclaims")):
            smaller = "pass a smaller --storage-size, " if free > 0 else ""
            fix = f"{smaller}delete claims that you no longer need (kubectl get pvc -n {namespace})"
        else:
            fix = f"wait for other jobs to end or delete some (disttrain list -n {namespace})"
        fix = (
            f"{fix}, or ask an administrator to raise the quota"
            if quantity.parse(used)
            else "ask an administrator to raise it"
        )
        is_blocking = (is_needed or bool(_COMPUTE.fullmatch(resource))) and not is_scoped
        message = f"ResourceQuota {name} has too little left ({resource}: {used} of {limit} used)"
        yield Finding("quotas", Severity.ERROR if is_blocking else Severity.WARNING, message, fix)


def _check_required_settings(quota: Raw, state: ClusterState) -> Iterator[Finding]:
    """Report a quota on CPU or memory for which no LimitRange has a default. It refuses pods that omit the setting."""
    if isinstance(state.limit_ranges, Unknown):
        return
    limits = [item for r in state.limit_ranges for item in r["spec"].get("limits") or () if item["type"] == "Container"]
    defaults = {
        "requests": {name for item in limits for name in item.get("defaultRequest") or ()},
        "limits": {name for item in limits for name in item.get("default") or ()},
    }
    matches = filter(None, map(_COMPUTE.fullmatch, quota["spec"].get("hard") or ()))
    if missing := sorted(f"{m[1] or 'requests'}.{m[2]}" for m in matches if m[2] not in defaults[m[1] or "requests"]):
        message = f"ResourceQuota {quota['metadata']['name']} refuses pods that do not set {', '.join(missing)}"
        fix = "pass --cpus and --memory or set spec.resources, or ask an administrator for a LimitRange with defaults"
        yield Finding("quotas", Severity.WARNING, message, fix)


def check_pods(state: ClusterState) -> Iterator[Finding]:
    """Report the pods that the API server has refused in a dry run, once for each cause."""
    if isinstance(state.pod_refusals, Unknown):
        yield _report_unknown("pods", state.pod_refusals)
        return
    causes: dict[str, list[str]] = {}
    for purpose, message in state.pod_refusals.items():
        causes.setdefault(re.sub(r'^pods "[^"]*" is forbidden: ', "", message), []).append(purpose)
    for cause, purposes in causes.items():
        fix = pending.explain_refusal(cause) or (
            "set what the rule requires in a job file (run -f) or a runtime (run --runtime), or ask an administrator"
        )
        is_optional = all(purpose.startswith("--") for purpose in purposes)
        # `check_quotas` decides whether a quota stops every job.
        severity = Severity.WARNING if " quota: " in cause or is_optional else Severity.ERROR
        message = f"the default pods for {', '.join(purposes)} are refused: {cause}"
        yield Finding("pods", severity, message, pending.add_namespace(fix, state.namespace))
    if not causes:
        yield Finding(
            "pods", Severity.OK, "a dry run admits the pods for workers, uploads, downloads, --storage and --secret"
        )


def check_dns(state: ClusterState) -> Iterator[Finding]:
    """Check that a DNS server is ready and that workers may reach it. They find the operator by its name."""
    policies = () if isinstance(state.network_policies, Unknown) else state.network_policies
    egress = [policy for policy in policies if "Egress" in (policy["spec"].get("policyTypes") or ())]
    for_all_pods = [policy["metadata"]["name"] for policy in egress if not policy["spec"].get("podSelector")]
    if for_all_pods and not any(
        _has_dns_port(rule) for policy in egress for rule in policy["spec"].get("egress") or ()
    ):
        message = f"NetworkPolicy {_format_names(for_all_pods)} restricts egress, and no NetworkPolicy allows DNS"
        fix = "allow egress to UDP and TCP port 53, to the operator, and between the pods of a job"
        yield Finding("dns", Severity.WARNING, message, fix)
    if isinstance(state.dns_slices, Unknown):
        yield _report_unknown("dns", state.dns_slices)
        return
    endpoints = (endpoint for found in state.dns_slices for endpoint in found.get("endpoints") or ())
    if not state.dns_slices:
        yield _report_unknown("dns", Unknown("the cluster has no DNS Service with a usual name"))
    elif any((endpoint.get("conditions") or {}).get("ready", True) for endpoint in endpoints):
        yield Finding("dns", Severity.OK, "the cluster's DNS Service has a ready endpoint")
    else:
        message = "the cluster's DNS Service has no ready endpoint, so workers cannot find the operator"
        fix = f"see why its pods are not ready: kubectl get pods -n {state.dns_slices[0]['metadata']['namespace']}"
        yield Finding("dns", Severity.ERROR, message, fix)


def _has_dns_port(rule: Raw) -> bool:
    """Return whether an egress rule includes port 53, or 5353 as on OpenShift. A named port may be either."""
    return any(
        not isinstance(first := port.get("port"), int)
        or any(first <= n <= port.get("endPort", first) for n in (53, 5353))
        for port in rule.get("ports") or [{}]
        if port.get("protocol", "UDP") == "UDP"
    )


def check_runtimes(state: ClusterState) -> Iterator[Finding]:
    """List the runtimes that jobs can use, and warn about the runtimes from which no pod can be built."""
    usable = []
    for runtime in state.runtimes:
        if (problem := describe_runtime_problem(runtime)) is None:
            usable.append(runtime["metadata"]["name"])
        else:
            yield Finding("runtimes", Severity.WARNING, problem, "ask an administrator to correct the runtime")
    if usable:
        yield Finding("runtimes", Severity.OK, f"disttrain run --runtime accepts {', '.join(dict.fromkeys(usable))}")


def check_permissions(state: ClusterState) -> Iterator[Finding]:
    """Check which commands the user may run in the namespace."""
    if isinstance(state.denied, Unknown):
        yield _report_unknown("permissions", state.denied)
        return
    blocked = [command for command, needed in REQUIRED.items() if state.denied.intersection(needed)]
    blocked = [command for command in blocked if command != "doctor"]  # The other findings name the unread objects.
    if not blocked:
        yield Finding("permissions", Severity.OK, "you may run jobs, and read their logs and files")
        return
    verbs: dict[str, list[str]] = {}
    for permission in sorted(
        state.denied & {p for command in blocked for p in REQUIRED[command]}, key=lambda p: (p.resource, p.verb)
    ):
        verbs.setdefault(permission.resource, []).append(permission.verb)
    lacking = "; ".join(f"{', '.join(listed)} {resource}" for resource, listed in verbs.items())
    fix = (
        f"ask an administrator to run kubectl create rolebinding NAME -n {state.namespace} "
        "--clusterrole disttrain-editor --user USER"
    )
    severity = Severity.ERROR if "run" in blocked else Severity.WARNING
    yield Finding("permissions", severity, f"you cannot use {', '.join(blocked)}, because you may not {lacking}", fix)
