"""Reads the objects that the checks need from a cluster. It creates and changes nothing."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from disttrain.sdk import errors, paths
from disttrain.sdk.helper_pods import create_helper_pod, is_admission_refusal
from disttrain.sdk.installation import Installation, find_installation
from disttrain.sdk.permissions import REQUIRED, Permission
from disttrain.sdk.pod_check import build_endpoint, check_pod_on_server
from disttrain.sdk.run import secret_keys
from disttrain.sdk.runtimes import build_sample_pod
from disttrain.sdk.transport import Request, Transport
from disttrain.sdk.volume.manifest import AccessRequest, build_access_pod, build_bucket_pod
from disttrain_contract import labels
from disttrain_operator.manifests.errors import SpecError

Raw = Mapping[str, Any]

LEASE_VARIABLE = "DISTTRAIN_LEASE_NAME"
"""Identifies the operator's Deployment, whose name and labels the chart's values can change."""
_ACCESS_REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
_MAX_REQUESTS = 4


@dataclass(frozen=True, slots=True)
class Unknown:
    """Stands for something that could not be read. `reason` is a clause such as "you may not list nodes"."""

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """A cluster as one user sees it from one namespace.

    Attributes:
        version: The API server's version, such as `v1.34.3`.
        api_versions: The versions in which the cluster serves the job API.
        schema: The OpenAPI schema of a job.
        installation: The release of the chart that serves the namespace.
        operators: The Deployments of all releases that the user can see.
        jobs: The jobs in the namespace, as are `claims`, `quotas` and `limit_ranges`.
        runtimes: The TrainRuntimes of the namespace and the ClusterTrainRuntimes, as far as the user may list them.
        denied: The permissions of the commands that the user lacks.
        pod_refusals: Why a dry run has refused the pods of a job without options, by their purpose.
        dns_slices: The EndpointSlices of the cluster's DNS Service.
    """

    namespace: str
    version: str | Unknown
    has_namespace: bool | Unknown
    api_versions: Sequence[str] | Unknown
    schema: Raw | Unknown
    installation: Installation | None
    operators: Sequence[Raw] | Unknown
    jobs: Sequence[Raw] | Unknown
    nodes: Sequence[Raw] | Unknown
    storage_classes: Sequence[Raw] | Unknown
    claims: Sequence[Raw] | Unknown
    quotas: Sequence[Raw] | Unknown
    limit_ranges: Sequence[Raw] | Unknown
    denied: frozenset[Permission] | Unknown
    runtimes: Sequence[Raw] = ()
    pod_refusals: Mapping[str, str] | Unknown = field(default_factory=dict)
    dns_slices: Sequence[Raw] | Unknown = ()
    network_policies: Sequence[Raw] | Unknown = ()
    device_classes: Sequence[Raw] | Unknown = ()


class StateReader:
    """Reads the `ClusterState` of one namespace."""

    def __init__(self, transport: Transport, namespace: str) -> None:
        self._transport = transport
        self._namespace = namespace

    def read(self) -> ClusterState:
        """Return the state.

        Raises:
            Unreachable: The API server does not respond.
            NotAllowed: The user's credentials are not accepted.
        """
        namespace = self._namespace
        version = _try_read("get the version", lambda: str(self._get("/version").get("gitVersion", "")))
        found = _try_read("get ConfigMaps", lambda: find_installation(self._transport, namespace))
        installation = None if isinstance(found, Unknown) else found
        return ClusterState(
            namespace=namespace,
            version=version,
            has_namespace=_try_read("get the namespace", lambda: bool(self._find(f"/api/v1/namespaces/{namespace}"))),
            api_versions=_try_read("list the cluster's APIs", self._read_api_versions),
            schema=_try_read("get the OpenAPI schema", self._read_schema),
            installation=installation,
            operators=self._read_operators(installation),
            jobs=self._list("jobs", paths.jobs(namespace)),
            nodes=self._list("nodes", paths.NODES),
            storage_classes=self._list("StorageClasses", "/apis/storage.k8s.io/v1/storageclasses"),
            claims=self._list("claims", paths.core(namespace, "persistentvolumeclaims")),
            quotas=self._list("ResourceQuotas", paths.core(namespace, "resourcequotas")),
            limit_ranges=self._list("LimitRanges", paths.core(namespace, "limitranges")),
            denied=_try_read("review your permissions", self._read_denied),
            runtimes=self._read_runtimes(),
            pod_refusals=_try_read("create pods", lambda: self._dry_run_pods(installation)),
            dns_slices=_try_read("list the EndpointSlices of the DNS Service", self._read_dns_slices),
            network_policies=self._list(
                "NetworkPolicies", f"/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies"
            ),
            device_classes=self._list("DeviceClasses", "/apis/resource.k8s.io/v1/deviceclasses"),
        )

    def _dry_run_pods(self, release: Installation | None) -> Mapping[str, str] | Unknown:
        if release is None:
            return Unknown("the operator's settings are unknown")
        endpoint = build_endpoint(release)
        spec = {"image": release.default_image or release.image, "command": ["true"]}
        try:
            message = check_pod_on_server(self._transport, build_sample_pod(spec, endpoint, self._namespace))
        except errors.Invalid as invalid:
            message = "; ".join(f"{error.field} {error.message}".strip() for error in invalid.fields)
        except SpecError as error:
            message = str(error)
        refusals = {"workers": message} if message else {}
        helpers = {
            purpose: build_access_pod(
                AccessRequest(claim="sample", writable=not volume),
                {"metadata": {}, "spec": {"volumeName": volume}},
                (),
                endpoint.image,
                assigned_user_ids=release.assigned_user_ids,
            )
            for purpose, volume in (("uploads", ""), ("downloads", "sample"))
        }
        helpers["--storage"] = build_bucket_pod(
            AccessRequest(url="s3://sample"), endpoint.image, assigned_user_ids=release.assigned_user_ids
        )
        for purpose, pod in (helpers | {"--secret": secret_keys.build_pod("sample", release, spec)}).items():
            try:
                create_helper_pod(self._transport, self._namespace, pod, spec, dry_run=True)
            except errors.Refused as refusal:
                if not is_admission_refusal(refusal):
                    raise
                refusals[purpose] = refusal.server_message
        return refusals

    def _read_dns_slices(self) -> list[Raw]:
        query = {"labelSelector": "kubernetes.io/service-name in (kube-dns,coredns,dns-default)"}
        for namespace in ("kube-system", "openshift-dns"):
            if found := self._get(f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices", query).get(
                "items"
            ):
                return list(found)
        return []

    def _read_runtimes(self) -> list[Raw]:
        lists = (self._list(kind, paths.runtimes(kind, self._namespace)) for kind in labels.RUNTIME_PLURALS)
        return [runtime for found in lists if not isinstance(found, Unknown) for runtime in found]

    def _read_api_versions(self) -> list[str]:
        """Use discovery, which every user may read, unlike the CustomResourceDefinition."""
        return [entry["version"] for entry in self._find(f"/apis/{labels.GROUP}").get("versions") or ()]

    def _read_schema(self) -> Raw | Unknown:
        schemas: Mapping[str, Raw] = self._find(f"/openapi/v3{paths.API}").get("components", {}).get("schemas", {})
        found = (schema for name, schema in schemas.items() if name.endswith(f".{labels.VERSION}.{labels.KIND}"))
        return next(found, Unknown("the API server has not published its schema"))

    def _read_operators(self, installation: Installation | None) -> Sequence[Raw] | Unknown:
        query = {"labelSelector": f"{labels.COMPONENT}=operator"}
        found = self._list("Deployments", "/apis/apps/v1/deployments", query)
        if isinstance(found, Unknown) and installation is not None:
            path = f"/apis/apps/v1/namespaces/{installation.operator_namespace}/deployments"
            found = self._list("Deployments", path, query)
        return found if isinstance(found, Unknown) else [d for d in found if LEASE_VARIABLE in get_environment(d)]

    def _read_denied(self) -> frozenset[Permission]:
        needed = list({permission for permissions in REQUIRED.values() for permission in permissions})
        with ThreadPoolExecutor(_MAX_REQUESTS) as pool:
            allowed = list(pool.map(self._is_allowed, needed))
        return frozenset(permission for permission, is_allowed in zip(needed, allowed, strict=True) if not is_allowed)

    def _is_allowed(self, permission: Permission) -> bool:
        resource, _, subresource = permission.resource.partition("/")
        attributes = {
            "namespace": self._namespace,
            "verb": permission.verb,
            "group": permission.group,
            "resource": resource,
            "subresource": subresource,
        }
        body = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": attributes},
        }
        review = self._transport.send(Request(method="POST", path=_ACCESS_REVIEWS, body=body)).body
        return bool((review.get("status") or {}).get("allowed"))

    def _list(self, kind: str, path: str, query: Mapping[str, str] | None = None) -> Sequence[Raw] | Unknown:
        return _try_read(f"list {kind}", lambda: list(self._get(path, query).get("items") or ()))

    def _find(self, path: str) -> Raw:
        """Return an object, or an empty mapping if it does not exist."""
        try:
            return self._get(path)
        except errors.NotFound:
            return {}

    def _get(self, path: str, query: Mapping[str, str] | None = None) -> Raw:
        body = self._transport.send(Request(method="GET", path=path, query=query or {})).body
        return body if isinstance(body, Mapping) else {}


def _try_read[T](action: str, read: Callable[[], T]) -> T | Unknown:
    try:
        return read()
    except errors.Refused as refusal:
        if refusal.status == 401:
            raise
        is_forbidden = refusal.status == 403
        return Unknown(
            f"you may not {action}" if is_forbidden else f"the request to {action} returned {refusal.status}"
        )


def get_environment(deployment: Raw) -> dict[str, str]:
    """Return the literal variables of a Deployment's containers."""
    containers = deployment["spec"]["template"]["spec"]["containers"]
    return {v["name"]: v.get("value") or "" for container in containers for v in container.get("env") or ()}
