"""The `logs` command, which prints the output of all ranks with a colored prefix per rank.

As in `kubectl logs`, lines are passed through unchanged, so that a program's colors and progress bars work. Text from a
status or an error, by contrast, has its control characters escaped (`disttrain.sdk.escape`).
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import local_target, options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from rich.console import Console

    from disttrain.sdk import Job, LogLine
    from disttrain.sdk.cluster import ClusterClient

Ranks = Annotated[
    str | None, typer.Option("--rank", metavar="0,3-5", help="Show only these ranks.", show_default=False)
]
FollowLog = Annotated[bool, typer.Option("--follow", "-f", help="Stream until the job finishes, across restarts.")]
Errors = Annotated[bool, typer.Option("--errors", help="Show only errors, starting with the first failed rank.")]
Previous = Annotated[bool, typer.Option("--previous", "-p", help="Show the logs of the previous containers.")]
All = Annotated[
    bool,
    typer.Option("--all", help="Read the copy on the volume, which includes replaced pods and earlier runs."),
]
Tail = Annotated[
    int | None,
    typer.Option("--tail", metavar="LINES", min=0, help="Show only the last lines of each pod.", show_default=False),
]


def logs(
    name: local_target.Name,
    rank: Ranks = None,
    follow: FollowLog = False,
    errors: Errors = False,
    previous: Previous = False,
    tail: Tail = None,
    all_incarnations: All = False,
    local: local_target.Local = False,
    claim: options.Claim = None,
    storage: options.Storage = None,
    secret: options.StorageSecrets = None,
    service_account: options.StorageAccount = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Print the logs of a job's ranks. Once the pods or the job are gone, they come from the volume."""
    from disttrain.sdk import log_lines
    from disttrain.sdk.errors import BadInput

    if follow and (errors or previous or all_incarnations or claim or storage):
        raise BadInput("--follow cannot be combined with --errors, --previous, --all, --claim or --storage")
    ranks = log_lines.parse_ranks(rank) if rank is not None else None
    cluster_options = kubeconfig, context, namespace, claim, storage, secret, service_account, previous
    if (output_dir := local_target.find_local_run(name, local, *cluster_options)) is not None:
        return _print_local_logs(output_dir, ranks, tail, follow=follow, errors=errors, earlier_runs=all_incarnations)
    client = session.client(kubeconfig, context, namespace)
    console = session.out()
    bucket = options.parse_bucket(storage, secret, service_account)
    lines = client.read_logs(
        name, ranks=ranks, follow=follow, previous=previous and not errors, tail=None if errors else tail,
        all_incarnations=all_incarnations, claim=claim, storage=bucket, on_status=session.note,
    )  # fmt: skip
    try:
        # Closing the lines deletes the pod that reads the volume, also if the reader of a pipe has left.
        with session.interrupt_on_signals(), closing(lines):
            if errors:
                return _print_errors(_find_job(client, name), name, lines, ranks, console)
            printed = show(lines, console)
    except KeyboardInterrupt:
        if follow:
            session.err().print("the job keeps running")
        return CliExitCode.INTERRUPTED
    if not printed:
        session.err().print("no log output" + (" from these ranks" if ranks is not None else ""))
    if not (follow or all_incarnations or claim or storage):
        _point_to_volume(client, name, previous=previous)
    return CliExitCode.SUCCEEDED


def _print_local_logs(
    output_dir: Path, ranks: frozenset[int] | None, tail: int | None, *, follow: bool, errors: bool, earlier_runs: bool
) -> int:
    from disttrain.local.logs import read_local_logs
    from disttrain.sdk.errors import BadInput

    job = local_target.read_local_job(output_dir)
    if job.storage_url:
        raise BadInput(f"the run in {output_dir} has stored its logs in {job.storage_url}, and not in that directory")
    if not job.spec.get("checkpoint"):
        raise BadInput(f"the run in {output_dir} has stored no logs, because its job has no spec.checkpoint")
    since = job.created
    if earlier_runs:
        since = None
    if errors:
        lines = read_local_logs(output_dir, job.name, ranks=ranks, since=since)
        return _print_errors(job, job.name, lines, ranks, session.out())
    if not show(
        read_local_logs(output_dir, job.name, ranks=ranks, tail=tail, since=since, follow=follow), session.out()
    ):
        session.err().print("no log output")
    return CliExitCode.SUCCEEDED


def show(lines: Iterable[LogLine], console: Console) -> int:
    """Print log lines, and return how many came from ranks and agents."""
    from rich.text import Text

    printed = 0
    for line in lines:
        if line.note:
            console.print(Text(f"── {line.pod}: {line.text}", style="yellow"), soft_wrap=True)
            continue
        printed += 1
        # Bypass rich, to preserve tabs and carriage returns.
        console.file.write(f"{_render_prefix(console, line.pod, line.rank)}{line.text}\n")
        console.file.flush()
    return printed


@cache  # rich takes ten times as long for a prefix as everything else does for a line.
def _render_prefix(console: Console, pod: str, rank: int | None) -> str:
    from rich.text import Text

    from disttrain.cli.render.palette import rank_style

    label = f"[rank {rank}] " if rank is not None else f"[{pod}] "
    with console.capture() as capture:
        console.print(Text(label, rank_style(rank)), end="", soft_wrap=True)
    return capture.get()


def _find_job(client: ClusterClient, name: str) -> Job | None:
    from disttrain.sdk.errors import NotFound

    try:
        return client.get_job(name)
    except NotFound:
        return None


def _print_errors(
    job: Job | None, name: str, lines: Iterable[LogLine], ranks: frozenset[int] | None, console: Console
) -> int:
    from rich.text import Text

    from disttrain.cli.render.palette import rank_style
    from disttrain.sdk import log_lines

    last = job.status.recovery.last if job is not None and job.status.recovery is not None else None
    show_last_failure = last is not None and (ranks is None or last.rank is None or last.rank in ranks)
    if last is not None and show_last_failure:  # The status keeps the failure after its pod is gone.
        source = f"rank {last.rank} in {last.pod}" if last.rank is not None else f"pod {last.pod}"
        where = f"{source}: {last.failure_class}"
        console.print(Text(f"── last failure in the job's status: {where}", style="bold"), soft_wrap=True)
        console.print(Text((last.traceback or last.cause or "").rstrip()), soft_wrap=True)
    blocks = log_lines.find_errors(lines, first=last.rank if last is not None else None)
    for block in blocks:
        label = f"rank {block.rank}" if block.rank is not None else "agent"
        console.print(Text(f"── {label} in {block.pod}, {block.time}", style=f"bold {rank_style(block.rank)}"))
        console.print(Text("\n".join(block.lines)), soft_wrap=True)
    if not blocks and not show_last_failure:
        session.err().print(f"no errors in the logs of {name}")
    return CliExitCode.SUCCEEDED


def _point_to_volume(client: ClusterClient, name: str, *, previous: bool) -> None:
    """Mention `--all` if the logs came from pods and others are gone, since Kubernetes deletes a log with its pod."""
    job = _find_job(client, name)
    if job is None or not job.spec.get("checkpoint"):
        return
    workers = [worker for worker in client.workers(job) if worker.started]
    is_replaced = any(worker.incarnation != "1" for worker in workers)
    if workers and (previous or is_replaced or (job.finished and len(workers) < len(job.members))):
        command = f"{session.prog()} logs {name}{session.in_namespace(job)} --all"
        session.err().print(f"the logs of replaced and deleted pods were stored: {command}")
