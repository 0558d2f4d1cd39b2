"""Reads the runtime that a job refers to. A job needs it only until it is accepted, so runtimes are not watched."""

from __future__ import annotations

from datetime import timedelta

from disttrain_contract import labels
from disttrain_operator.core.model import Runtime, RuntimeProblem, RuntimeRef
from disttrain_operator.kube.errors import NotFound, Rejected
from disttrain_operator.kube.kinds import Api, Kind
from disttrain_operator.manifests.runtime import parse_runtime

RETRY = timedelta(seconds=10)
"""How often the runtime of a job that cannot start is read again."""


async def read_runtime(api: Api, namespace: str, ref: RuntimeRef) -> Runtime | RuntimeProblem:
    """Return the runtime for a job in `namespace`, or why it cannot be used.

    Raises:
        ClusterError: The request failed for a reason that may be temporary.
    """
    kind = Kind(f"apis/{labels.API_VERSION}", labels.RUNTIME_PLURALS[ref.kind])
    is_namespaced = ref.kind == labels.RUNTIME
    try:
        return parse_runtime(await api.get(kind, namespace if is_namespaced else "", ref.name))
    except NotFound:
        where = f" in namespace {namespace}" if is_namespaced else ""
        other = labels.CLUSTER_RUNTIME if is_namespaced else labels.RUNTIME
        return RuntimeProblem(
            f"there is no {ref.describe()}{where}. Create it. If it is a {other}, submit the job again with that kind",
            is_missing=True,
        )
    except Rejected as error:
        return RuntimeProblem(f"the operator cannot read {ref.describe()}: {error}")
