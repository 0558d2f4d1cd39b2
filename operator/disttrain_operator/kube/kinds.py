"""The resource kinds that the operator uses, and the `Api` protocol through which it accesses them.

`client.KubeClient` implements the protocol over HTTP, and the tests implement it in memory.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Protocol

from disttrain_contract import labels
from disttrain_operator.core.model import GangScheduler

Raw = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Kind:
    """A resource kind, given by the path of its API group and its plural name."""

    root: str
    plural: str

    def path(self, namespace: str | None = None, name: str | None = None, sub: str | None = None) -> str:
        """Return the URL path of a collection, an object or a subresource."""
        parts = [self.root, f"namespaces/{namespace}" if namespace else None, self.plural, name, sub]
        return "/" + "/".join(p for p in parts if p)


JOBS = Kind(f"apis/{labels.API_VERSION}", labels.PLURAL)
PODS = Kind("api/v1", "pods")
NODES = Kind("api/v1", "nodes")
CONFIG_MAPS = Kind("api/v1", "configmaps")
SERVICES = Kind("api/v1", "services")
NETWORK_POLICIES = Kind("apis/networking.k8s.io/v1", "networkpolicies")
CLAIMS = Kind("api/v1", "persistentvolumeclaims")
DISRUPTION_BUDGETS = Kind("apis/policy/v1", "poddisruptionbudgets")
POD_GROUPS = {
    GangScheduler.KUBERNETES: Kind("apis/scheduling.k8s.io/v1beta1", "podgroups"),
    GangScheduler.VOLCANO: Kind("apis/scheduling.volcano.sh/v1beta1", "podgroups"),
    GangScheduler.KAI: Kind("apis/scheduling.run.ai/v2alpha2", "podgroups"),
    GangScheduler.COSCHEDULING: Kind("apis/scheduling.x-k8s.io/v1alpha1", "podgroups"),
}
EVENTS = Kind("apis/events.k8s.io/v1", "events")
CORE_EVENTS = Kind("api/v1", "events")
"""The same objects. Only this API lets a writer set `lastTimestamp`, by which kubectl sorts them."""
LEASES = Kind("apis/coordination.k8s.io/v1", "leases")
TOKEN_REVIEWS = Kind("apis/authentication.k8s.io/v1", "tokenreviews")


@dataclass(frozen=True, slots=True)
class ObjectVersion:
    """The identity and resourceVersion of an object in a list."""

    namespace: str
    name: str
    uid: str
    version: str


class Api(Protocol):
    """The API server operations that the operator needs. They raise only `ClusterError`."""

    async def get(self, kind: Kind, namespace: str, name: str) -> Raw:
        """Return an object."""

    async def create(self, kind: Kind, body: Raw) -> Raw:
        """Create an object and return it as stored."""

    async def replace(self, kind: Kind, body: Raw, sub: str | None = None) -> Raw:
        """Update an object or its subresource `sub` if the body's resourceVersion is current."""

    async def delete(self, kind: Kind, namespace: str, name: str, uid: str, grace: int | None = None) -> Raw | None:
        """Delete an object if it has this UID. Return it if it is still terminating, and otherwise None."""

    def list_metadata(self, kind: Kind, namespace: str | None, selector: str = "") -> AsyncIterator[ObjectVersion]:
        """Yield the matching objects from a consistent read. A namespace of None means all namespaces."""

    def list_objects(self, kind: Kind, namespace: str | None, selectors: dict[str, str]) -> AsyncIterator[Raw]:
        """Yield the whole objects that match the query parameters in `selectors`, from a consistent read."""
