"""Converts the `NodeHistory` to and from its ConfigMap, for the operator and for `disttrain nodes`."""

from __future__ import annotations

import json
from contextlib import suppress

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.model import Evidence, NodeFailure, NodeHistory, NodeRecord
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import Manifest, parse_time, rfc3339

_KEY = "history.json"


def name_config_map(lease_name: str) -> str:
    """Return the name of the ConfigMap, which the chart creates in the operator's namespace."""
    return f"{lease_name}-nodes"


def read_history(config_map: Manifest) -> NodeHistory:
    """Parse the ConfigMap, skipping whatever is malformed or comes from a newer version."""
    try:
        content = dict(json.loads(raw.strings(config_map, "data").get(_KEY, "{}")))
    except TypeError, ValueError:
        return NodeHistory()
    records = []
    for entry in raw.objects(content, "records"):
        with suppress(KeyError, ValueError):
            if at := parse_time(entry["at"]):
                failure = NodeFailure(str(entry["node"]), FailureClass(entry["class"]), at, Evidence(entry["evidence"]))
                records.append(NodeRecord(str(entry["namespace"]), failure, entry.get("notReady") is True))
    cleared = {node: at for node, text in raw.strings(content, "cleared").items() if (at := parse_time(text))}
    return NodeHistory(tuple(records), cleared)


def write_history(config_map: Manifest, history: NodeHistory) -> Manifest:
    """Return the ConfigMap with this history."""
    records = [
        {
            "node": record.failure.node,
            "namespace": record.namespace,
            "class": record.failure.failure_class,
            "evidence": record.failure.evidence,
            "at": rfc3339(record.failure.at, fraction=True),
            "notReady": record.was_not_ready,
        }
        for record in history.records
    ]
    cleared = {node: rfc3339(at, fraction=True) for node, at in history.cleared.items()}
    return config_map | {"data": {_KEY: json.dumps({"records": records, "cleared": cleared})}}
