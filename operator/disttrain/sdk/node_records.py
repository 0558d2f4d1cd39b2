"""Reads and clears the operator's records of failures on nodes, for `disttrain nodes`."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

from disttrain.sdk import errors, paths
from disttrain.sdk.installation import find_installation
from disttrain.sdk.transport import Request, Transport
from disttrain_operator.core.model import NodeHistory
from disttrain_operator.core.workers import node_health
from disttrain_operator.manifests import node_history

_MAX_CONFLICTS = 4


def read_records(transport: Transport, namespace: str) -> NodeHistory:
    """Return the records of the operator that serves a namespace."""
    return node_history.read_history(transport.send(Request(method="GET", path=_find_path(transport, namespace))).body)


def clear_records(transport: Transport, namespace: str, node: str, now: datetime) -> int:
    """Clear the records of a node, or of `node_health.ALL_NODES`, and return their number."""
    path = _find_path(transport, namespace)

    def clear() -> int:
        config_map = transport.send(Request(method="GET", path=path)).body
        before = node_history.read_history(config_map)
        after = node_health.clear_node(before, node, now)
        transport.send(Request(method="PUT", path=path, body=node_history.write_history(config_map, after)))
        return len(before.records) - len(after.records)

    for _ in range(_MAX_CONFLICTS):
        with suppress(errors.Conflict):
            return clear()
    return clear()


def _find_path(transport: Transport, namespace: str) -> str:
    if (release := find_installation(transport, namespace)) is None:
        raise errors.BadInput(
            f"found no operator that serves namespace {namespace}", hint="name a namespace that it watches with -n"
        )
    return paths.core(release.operator_namespace, "configmaps", node_history.name_config_map(release.lease_name))
