"""The `nodes` command, with which an administrator lists and clears the records of failures on nodes."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import options, session

if TYPE_CHECKING:
    from disttrain_operator.core.model import NodeHistory

Words = Annotated[
    list[str] | None, typer.Argument(metavar="[clear NODE]", help="Clear the records of a node.", show_default=False)
]
AllNodes = Annotated[bool, typer.Option("--all", help="With clear, clear the records of all nodes.")]


def nodes(
    words: Words = None,
    all_nodes: AllNodes = False,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> None:
    """List the nodes on which jobs have failed, or clear their records after a repair.

    Each row says for how long the jobs of a namespace avoid a node, unless it is in the chart's trustedNodes.
    The command needs access to a ConfigMap in the operator's namespace.
    """
    from disttrain.sdk import errors, node_records
    from disttrain_operator.core.wording import format_count
    from disttrain_operator.core.workers.node_health import ALL_NODES, is_confirmed

    words = [*(words or ()), *([ALL_NODES] if all_nodes else ())]
    if words and (len(words) != 2 or words[0] != "clear"):
        raise errors.BadInput("expected no arguments, `clear NODE` or `clear --all`")
    client = session.client(kubeconfig, context, namespace)
    if words:
        count = node_records.clear_records(client.transport, client.namespace, words[1], session.now())
        print(f"cleared {format_count(count, 'record')}")
        return
    history = node_records.read_records(client.transport, client.namespace)
    if records := tuple(filter(is_confirmed, history.records)):
        _print_records(replace(history, records=records), session.now())
    else:
        session.note("no node has recent failures")


def _print_records(history: NodeHistory, now: datetime) -> None:
    from rich.table import Table

    from disttrain.cli.render import formatting
    from disttrain_operator.core.workers.node_health import ALL_NAMESPACES, NodeScore, score_nodes

    columns = ("NODE", "NAMESPACE", "SCORE", "AVOIDED FOR", "LAST FAILURE", "FAILURES")
    table = Table(*columns, box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim")
    scores = {(r.failure.node, r.namespace): NodeScore(r.failure.node, r.namespace, 0.0) for r in history.records}
    scores |= {(score.node, score.namespace): score for score in score_nodes(history, now)}
    for (node, namespace), score in sorted(scores.items()):
        records = (r for r in history.records if r.failure.node == node)
        failures = [r.failure for r in records if namespace in (r.namespace, ALL_NAMESPACES)]
        kinds = Counter(f.failure_class for f in failures)
        table.add_row(
            node,
            "(all)" if namespace == ALL_NAMESPACES else namespace,
            f"{score.score:.2f}",
            formatting.format_duration(score.avoided_for.total_seconds()) if score.is_avoided else "-",
            formatting.format_age(max(f.at for f in failures), now),
            ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items())),
        )
    session.show(session.out(), table)
