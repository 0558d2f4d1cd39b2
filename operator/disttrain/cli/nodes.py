"""The `nodes` command, which shows node failure scores, computed with the operator's own function."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.table import Table

    from disttrain.sdk import Job
    from disttrain.sdk.cluster import ClusterClient
    from disttrain_operator.core.model import NodeFailure
    from disttrain_operator.core.node_health import NodeScore

MAX_JOBS = 3
"""Limit on the jobs named in one row."""


def nodes(
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Show nodes with recent failures, and which are avoided.

    Scores are computed from the jobs in all namespaces that you can list. The operator never avoids the nodes in its
    trustedNodes setting, which is not reflected here.
    """
    from disttrain_operator.core import node_health

    client = session.client(kubeconfig, context, namespace)
    now = session.now()
    jobs = _list_jobs(client)
    scores = node_health.score_nodes((tuple(read_node_failures(job)) for job in jobs), now)
    if not scores:
        session.err().print("no failures are recorded for any node")
        return CliExitCode.SUCCEEDED
    session.out().print(_build_table(scores, jobs, now))
    return CliExitCode.SUCCEEDED


def read_node_failures(job: Job) -> Iterator[NodeFailure]:
    """Yield the node failures in a job's status, skipping classes that only a newer operator knows."""
    from disttrain.sdk.job import parse_time
    from disttrain_contract.failures import FailureClass
    from disttrain_operator.core.model import NodeFailure

    recovery = job.status.recovery
    for entry in (recovery.node_failures if recovery is not None else None) or ():
        at = parse_time(entry.at)
        if at is not None and entry.failure_class in set(FailureClass):
            yield NodeFailure(entry.node, FailureClass(entry.failure_class), at)


def _list_jobs(client: ClusterClient) -> Sequence[Job]:
    from disttrain.sdk.errors import NotAllowed

    try:
        return client.list_jobs(all_namespaces=True)
    except NotAllowed:
        session.err().print(
            f"showing only namespace {client.namespace}, because you cannot list jobs in all namespaces"
        )
        return client.list_jobs()


def _build_table(scores: list[NodeScore], jobs: Sequence[Job], now: datetime) -> Table:
    from rich.table import Table
    from rich.text import Text

    from disttrain.cli.render import formatting

    table = Table(box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim")
    for column in ("NODE", "SCORE", "AVOIDED", "FAILURES", "LAST", "JOBS"):
        table.add_column(column, overflow="fold")
    for score in scores:
        duration = formatting.format_duration(score.avoided_for.total_seconds())
        avoided = Text(f"for {duration}", style="yellow") if score.is_avoided else Text("no")
        row = (str(score.failures), f"{formatting.format_age(score.last, now)} ago", _format_jobs(score.node, jobs))
        table.add_row(score.node, f"{score.score:.2f}", avoided, *row)
    return table


def _format_jobs(node: str, jobs: Sequence[Job]) -> str:
    """List the jobs that failed on a node, such as `ml/mnist (Signal), ml/cifar (Node)`."""
    entries = []
    for job in jobs:
        if classes := sorted({str(f.failure_class) for f in read_node_failures(job) if f.node == node}):
            entries.append(f"{job.namespace}/{job.name} ({', '.join(classes)})")
    more = f" and {len(entries) - MAX_JOBS} more" if len(entries) > MAX_JOBS else ""
    return ", ".join(entries[:MAX_JOBS]) + more
