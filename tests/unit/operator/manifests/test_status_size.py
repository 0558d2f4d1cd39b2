"""Tests that the status of the largest job fits into etcd."""

import json

from disttrain_api.crd import structural
from disttrain_api.schema import MAX_WORKERS
from disttrain_api.status import DistTrainJobStatus
from disttrain_contract.messages import MAX_SUSPECTS, MAX_TEXT
from disttrain_operator.core.conditions import MAX_MESSAGE_LENGTH, ConditionType, WarningType
from disttrain_operator.core.diagnosis.faults import MAX_OCCURRENCES
from disttrain_operator.core.model import MAX_EARLIER_FAILURES

ETCD_BYTES = 1536 * 1024
LIST_LIMITS = {
    "conditions": len(ConditionType),
    "warnings": len(WarningType),
    "occurrences": MAX_OCCURRENCES,
    "suspects": MAX_SUSPECTS,
    "targets": MAX_SUSPECTS,
    "history": MAX_EARLIER_FAILURES,
    "replacing": 2 * MAX_WORKERS,
    "pods": MAX_WORKERS,
}
"""The lists that the planner keeps shorter than the CRD does."""


def build_largest(schema, name=""):
    """Return a value in which every list and every text is as long as it can be."""
    if "properties" in schema:
        return {key: build_largest(child, key) for key, child in schema["properties"].items()}
    if "items" in schema:
        return [build_largest(schema["items"])] * LIST_LIMITS.get(name, schema["maxItems"])
    if schema.get("type") != "string":
        return 10**9
    if "enum" in schema or "format" in schema:
        return "x" * 32
    if schema.get("maxLength", 253) <= 253:  # Names are rarely longer than a DNS label.
        return "x" * min(schema.get("maxLength", 253), 63)
    return "x" * min(schema["maxLength"], MAX_MESSAGE_LENGTH if name == "message" else MAX_TEXT)


def test_largest_status_fits():
    size = len(json.dumps(build_largest(structural(DistTrainJobStatus)), separators=(",", ":")))
    assert size < ETCD_BYTES, size
