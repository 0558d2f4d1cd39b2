"""The commands `list` and `get`, which print jobs in kubectl's output formats."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode
from disttrain.cli.options import Output

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

    from disttrain.sdk import Job
    from disttrain.sdk.cluster import ClusterClient

Watch = Annotated[bool, typer.Option("--watch", "-w", help="Keep running and show every change.")]
WIDE_ONLY = ("CHECKPOINT", "ETA", "STEPS/S", "INTEGRATION", "RECOVERY", "STARTS", "IMAGE")


def list_jobs(
    watch: Watch = False,
    output: options.Format = Output.TABLE,
    all_namespaces: options.AllNamespaces = False,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """List jobs."""
    client = session.client(kubeconfig, context, namespace)
    if watch:
        return _watch(client, output, all_namespaces)
    jobs = client.list_jobs(all_namespaces=all_namespaces)
    if not jobs and output in (Output.TABLE, Output.WIDE):
        where = "any namespace" if all_namespaces else f"namespace {client.namespace}"
        session.err().print(f"no jobs in {where}")
        return CliExitCode.SUCCEEDED
    _print(session.out(), jobs, output, all_namespaces, many=True)
    session.warn_if_stale(client, *jobs)
    return CliExitCode.SUCCEEDED


def get(
    name: options.Name,
    output: options.Format = Output.TABLE,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Show one job."""
    client = session.client(kubeconfig, context, namespace)
    job = client.get_job(name)
    _print(session.out(), [job], output, namespaces=False, many=False)
    session.warn_if_stale(client, job)
    return CliExitCode.SUCCEEDED


def _watch(client: ClusterClient, output: Output, all_namespaces: bool) -> int:
    """Show a live table on a terminal, and otherwise one line or document per change."""
    from disttrain.sdk.job import Job
    from disttrain.sdk.watching import Change

    console = session.out()
    jobs = {job.uid: job for job in client.list_jobs(all_namespaces=all_namespaces)}
    changes = ((s.change is Change.UPDATED, Job(s.raw)) for s in client.watch_all(all_namespaces=all_namespaces))
    try:
        if console.is_interactive and output in (Output.TABLE, Output.WIDE):
            _live(console, jobs, changes, output, all_namespaces)
        show_header = True
        for exists, job in changes:
            _print(
                console,
                [job],
                output,
                all_namespaces,
                many=False,
                note="" if exists else " (deleted)",
                show_header=show_header,
            )
            show_header = False
    except KeyboardInterrupt:
        return CliExitCode.INTERRUPTED
    return CliExitCode.SUCCEEDED


def _live(
    console: Console, jobs: dict[str, Job], changes: Iterable[tuple[bool, Job]], output: Output, namespaces: bool
) -> None:
    from rich.live import Live

    def build_sorted_table() -> Table:
        return table(
            sorted(jobs.values(), key=lambda j: (j.namespace, j.name)), session.now(), output is Output.WIDE, namespaces
        )

    with Live(console=console, get_renderable=build_sorted_table, refresh_per_second=2):
        for exists, job in changes:
            jobs[job.uid] = job
            if not exists:
                del jobs[job.uid]


def _print(
    console: Console,
    jobs: Iterable[Job],
    output: Output,
    namespaces: bool,
    *,
    many: bool,
    note: str = "",
    show_header: bool = True,
) -> None:
    match output:
        case Output.JSON | Output.YAML:
            console.print(format_document([dict(job.raw) for job in jobs], output, many), soft_wrap=True, end="")
        case Output.NAME:
            for job in jobs:
                console.print(f"disttrainjob.disttrain.dev/{job.name}{note}")
        case Output.TABLE | Output.WIDE:
            grid = table(jobs, session.now(), output is Output.WIDE, namespaces, note)
            grid.show_header = show_header
            session.show(console, grid)


def format_document(raws: list[dict[str, Any]], output: Output, many: bool) -> str:
    """Format jobs as JSON or YAML, without managedFields, as kubectl does."""
    for raw in raws:
        raw["metadata"] = {k: v for k, v in raw["metadata"].items() if k != "managedFields"}
    content: Any = {"apiVersion": "v1", "kind": "List", "items": raws} if many else raws[0]
    if output is Output.JSON:
        import json

        return json.dumps(content, indent=2) + "\n"
    from disttrain.sdk.documents import dump

    return dump(content, explicit_start=not many)


def table(jobs: Iterable[Job], now: datetime, wide: bool, namespaces: bool, note: str = "") -> Table:
    """Build a table with the same columns as `kubectl get dtj`."""
    from rich.table import Table

    names = (
        *(("NAMESPACE",) if namespaces else ()),
        "NAME",
        "STATE",
        "WORKERS",
        "STEP",
        "LOSS",
        "RECOVERIES",
        "AGE",
        "PROBLEMS",
        *(WIDE_ONLY if wide else ()),
    )
    grid = Table(box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim")
    for name in names:
        grid.add_column(name, no_wrap=True)
    for job in jobs:
        grid.add_row(*_cells(job, now, wide, namespaces, note))
    return grid


def _cells(job: Job, now: datetime, wide: bool, namespaces: bool, note: str) -> Iterator[Any]:
    from rich.text import Text

    from disttrain.cli.render import formatting
    from disttrain.cli.render.palette import TONES, state_style
    from disttrain.sdk.escape import escape_control_chars

    progress = job.status.progress
    recovery = job.status.recovery
    if namespaces:
        yield job.namespace
    yield job.name
    yield Text(job.state + note, style=state_style(job.state))
    yield formatting.format_workers(job)
    yield formatting.format_steps(job)
    yield formatting.format_number(progress.loss if progress is not None else None)
    yield str(recovery.count if recovery is not None else 0)
    yield formatting.format_age(job.created, now)
    yield Text(job.status.problems or "", style=TONES["bad"])
    if wide:
        eta = progress.eta_seconds if progress is not None and not job.finished else None
        yield formatting.format_checkpoint(job)
        yield formatting.format_duration(eta) if eta is not None else formatting.NONE
        yield formatting.format_number(progress.steps_per_second if progress is not None else None)
        attached = job.status.instrumentation
        yield from (attached.integration, attached.recovery) if attached is not None else (formatting.NONE,) * 2
        yield str(job.status.incarnation or formatting.NONE)
        yield escape_control_chars(job.image or formatting.NONE)
