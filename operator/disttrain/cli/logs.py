"""The `logs` command, which prints the output of all ranks with a colored prefix per rank.

As in `kubectl logs`, lines are passed through unchanged, so that a program's colors and progress bars work. Text from a
status or an error, by contrast, has its control characters escaped (`disttrain.sdk.escape`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from rich.console import Console

    from disttrain.sdk import Client, LogLine

Ranks = Annotated[
    str | None, typer.Option("--rank", metavar="0,3-5", help="Show only these ranks.", show_default=False)
]
FollowLog = Annotated[bool, typer.Option("--follow", "-f", help="Stream until the job finishes, across restarts.")]
Errors = Annotated[bool, typer.Option("--errors", help="Show only errors, starting with the first failed rank.")]
Previous = Annotated[bool, typer.Option("--previous", "-p", help="Show the logs of the previous containers.")]
Tail = Annotated[
    int | None,
    typer.Option("--tail", metavar="LINES", min=0, help="Show only the last lines of each pod.", show_default=False),
]


def logs(
    name: options.Name,
    rank: Ranks = None,
    follow: FollowLog = False,
    errors: Errors = False,
    previous: Previous = False,
    tail: Tail = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Print the logs of a job's ranks."""
    from disttrain.sdk import log_lines
    from disttrain.sdk.errors import BadInput

    if follow and (errors or previous):
        raise BadInput("--follow cannot be combined with --errors or --previous")
    ranks = log_lines.parse_ranks(rank) if rank is not None else None
    client = session.client(kubeconfig, context, namespace)
    console = session.out()
    if errors:
        return _print_errors(client, name, ranks, console)
    try:
        printed = show(client.logs(name, ranks=ranks, follow=follow, previous=previous, tail=tail), console)
    except KeyboardInterrupt:
        session.err().print("the job keeps running")
        return CliExitCode.INTERRUPTED
    if not printed:
        session.err().print("no log output" + (" from these ranks" if ranks is not None else ""))
    if previous or not printed:
        _print_log_location(client, name)
    return CliExitCode.SUCCEEDED


def show(lines: Iterable[LogLine], console: Console) -> int:
    """Print log lines, and return how many came from ranks and agents."""
    from rich.text import Text

    from disttrain.cli.render.palette import rank_style

    printed = 0
    for line in lines:
        if line.note:
            console.print(Text(f"── {line.pod}: {line.text}", style="yellow"), soft_wrap=True)
            continue
        printed += 1
        label = f"[rank {line.rank}] " if line.rank is not None else f"[{line.pod}] "
        console.print(Text(label, rank_style(line.rank)), end="", soft_wrap=True)
        console.file.write(f"{line.text}\n")  # Bypass rich, to preserve tabs and carriage returns.
        console.file.flush()
    return printed


def _print_errors(client: Client, name: str, ranks: frozenset[int] | None, console: Console) -> int:
    from rich.text import Text

    from disttrain.cli.render.palette import rank_style
    from disttrain.sdk import log_lines

    job = client.get(name)
    last = job.status.recovery.last if job.status.recovery is not None else None
    blocks = log_lines.find_errors(client.logs(name, ranks=ranks), first=last.rank if last is not None else None)
    show_last_failure = last is not None and (ranks is None or last.rank is None or last.rank in ranks)
    if last is not None and show_last_failure:  # The status keeps the failure after its pod is gone.
        source = f"rank {last.rank} in {last.pod}" if last.rank is not None else f"pod {last.pod}"
        where = f"{source}, incarnation {last.incarnation}: {last.failure_class}"
        console.print(Text(f"── last failure in the job's status: {where}", style="bold"), soft_wrap=True)
        console.print(Text((last.traceback or last.cause or "").rstrip()), soft_wrap=True)
    for block in blocks:
        label = f"rank {block.rank}" if block.rank is not None else "agent"
        console.print(Text(f"── {label} in {block.pod}, {block.time}", style=f"bold {rank_style(block.rank)}"))
        console.print(Text("\n".join(block.lines)), soft_wrap=True)
    if not blocks and not show_last_failure:
        session.err().print(f"no errors in the logs of {name}")
    return CliExitCode.SUCCEEDED


def _print_log_location(client: Client, name: str) -> None:
    """Point to the log copies on the volume, since Kubernetes deletes a pod's logs along with the pod."""
    from disttrain.sdk.client import claim_name

    if claim := claim_name(client.get(name)):
        path = f"{name}/logs/incarnation-NNNN/rank-N.log"
        session.err().print(f"the logs of all incarnations, including deleted pods, are in claim {claim}: {path}")
