"""Watches the nodes for their readiness, and for the conditions and taints in the chart's `unhealthyNodes`.

Nodes are parsed one at a time, and only their problems, readiness and sizes are kept. Jobs also run without this
watch, so a missing permission is only logged.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from disttrain_operator.core.model import NodeProblem
from disttrain_operator.core.scheduling import Amounts
from disttrain_operator.core.workers.node_health import ALL_NODES
from disttrain_operator.kube.client import KubeClient
from disttrain_operator.kube.errors import ClusterError, Rejected
from disttrain_operator.kube.kinds import NODES, Raw
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.settings import Settings

logger = logging.getLogger(__name__)

RETRY_SECONDS = 5.0
FORBIDDEN_RETRY_SECONDS = 300.0


def find_problem(node: Raw, settings: Settings) -> NodeProblem | None:
    """Return the first configured condition or taint that a node has, unless the node is trusted."""
    if settings.trusted_nodes & {ALL_NODES, node["metadata"]["name"]}:
        return None
    conditions = {f"{c.get('type')}={c.get('status')}" for c in raw.objects(raw.obj(node, "status"), "conditions")}
    for entry in settings.unhealthy_conditions:
        if entry in conditions or f"{entry}=True" in conditions:
            return NodeProblem(f"the condition {entry}")
    for taint in raw.objects(raw.obj(node, "spec"), "taints"):
        for entry in (f"{taint.get('key')}", f"{taint.get('key')}={taint.get('value')}"):
            if entry in settings.unhealthy_taints:
                if taint.get("effect") == "NoSchedule":
                    return NodeProblem(f"the taint {entry}:NoSchedule", blocks_scheduling=True)
                return NodeProblem(f"the taint {entry}")
    return None


class NodeWatch:
    """Keeps `problems`, the problem of each unhealthy node by name, and calls `on_change` with a changed name."""

    def __init__(self, api: KubeClient, settings: Settings, on_change: Callable[[str], None]) -> None:
        self._api = api
        self._settings = settings
        self._on_change = on_change
        self.problems: dict[str, NodeProblem] = {}
        self.sizes: dict[str, Amounts] = {}
        """The allocatable resources of every node."""
        self.not_ready: set[str] = set()

    async def run(self) -> None:
        """Watch until cancelled."""
        if not (self._settings.unhealthy_conditions or self._settings.unhealthy_taints):
            await asyncio.Event().wait()
        while True:
            delay = RETRY_SECONDS
            unseen = set(self.sizes)  # A new watch does not report the nodes that were deleted before it.
            try:
                async for kind, node in self._api.watch(NODES):
                    if node is not None:
                        name = node["metadata"]["name"]
                        unseen.discard(name)
                        self._update(name, None if kind == "DELETED" else node)
            except ClusterError as error:
                logger.warning("cannot watch nodes, so workers do not leave unhealthy ones: %s", error)
                if isinstance(error, Rejected):
                    delay = FORBIDDEN_RETRY_SECONDS
                else:
                    unseen.clear()
            for name in unseen:
                self._update(name, None)
            await asyncio.sleep(delay)

    def _update(self, name: str, node: Raw | None) -> None:
        problem = None
        was_not_ready = name in self.not_ready
        self.not_ready.discard(name)
        if node is None:
            self.sizes.pop(name, None)
        else:
            self.sizes[name] = quantity.parse_amounts(raw.obj(raw.obj(node, "status"), "allocatable"))
            problem = find_problem(node, self._settings)
            conditions = raw.objects(raw.obj(node, "status"), "conditions")
            if any(c.get("type") == "Ready" and c.get("status") != "True" for c in conditions):
                self.not_ready.add(name)
        previous = self.problems.pop(name, None)
        if problem is not None:
            self.problems[name] = problem
        if problem != previous:
            logger.info("node %s has %s", name, problem.description if problem else "recovered or been deleted")
        if problem != previous or was_not_ready != (name in self.not_ready):
            self._on_change(name)
