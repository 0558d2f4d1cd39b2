"""`disttrain run` on a cluster: starts the run with the SDK, streams its logs and progress, and prints its result."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from disttrain.cli import logs, session
from disttrain.cli.exits import CliExitCode, for_job
from disttrain.cli.render.run_output import OutputFilter
from disttrain.sdk import errors
from disttrain.sdk.log_lines import LogLine
from disttrain.sdk.logs import MAX_STREAMS
from disttrain.sdk.merging import MergedStream
from disttrain.sdk.run.options import JobOptions
from disttrain.sdk.run.starter import RunStarter
from disttrain.sdk.updates import JobDeleted, JobUpdated, Update
from disttrain_contract.sizes import format_size

if TYPE_CHECKING:
    from rich.console import Console

    from disttrain.cli.render.rerun import Invocation
    from disttrain.sdk import Job
    from disttrain.sdk.cluster import ClusterClient

LogSource = tuple[str, int | None]
"""A pod and a rank."""


def run_on_cluster(
    client: ClusterClient, options: JobOptions, invocation: Invocation, *, detach: bool, output: str | None
) -> int:
    """Start a run and return the exit code.

    Args:
        client: The client.
        options: The run.
        invocation: The command line, for the command that continues a failed job.
        detach: Whether to return as soon as the job is created.
        output: The format in which to print the job on stdout, which sends the workers' output to stderr.
    """
    with session.interrupt_on_signals():
        job, _ = RunStarter(client, options, show_notice).start()
    origin = f"image {job.image}" if job.image else f"runtime {job.spec['runtimeRef']['name']}"
    show_notice(f"job {job.name} created in namespace {job.namespace}, with {origin}")
    show_notice(f"to see its curves and failures: {session.prog()} dashboard {job.name}{session.in_namespace(job)}")
    return _attach(client, job, invocation, detach=detach, output=output)


def update_on_cluster(
    client: ClusterClient, name: str, options: JobOptions, invocation: Invocation, *, detach: bool, output: str | None
) -> int:
    """Update a job and return the exit code. See `run_on_cluster` for the arguments."""
    from disttrain.sdk.run.update import update_job

    with session.interrupt_on_signals():
        job = update_job(client, name, options, show_notice)
    # The earlier output ends with the error that has just been corrected.
    return _attach(client, job, invocation, detach=detach, output=output, tail=0)


def _attach(
    client: ClusterClient,
    job: Job,
    invocation: Invocation,
    *,
    detach: bool,
    output: str | None,
    tail: int | None = None,
) -> int:
    if detach:
        session.print_object(job.raw, output or "name")
        _show_how_to_attach(job, "the job runs in the background")
        return CliExitCode.SUCCEEDED
    show_notice("Ctrl-C detaches, and the job keeps running")
    output_filter: OutputFilter[LogSource] = OutputFilter()
    try:
        final = _stream(client, job, output_filter, invocation, logs_to_stderr=output is not None, tail=tail)
    except KeyboardInterrupt:
        _show_how_to_attach(job, "detached; the job keeps running")
        return CliExitCode.INTERRUPTED
    except errors.DisttrainError:
        _show_how_to_attach(job, "the job can no longer be followed, but was not stopped")
        raise
    if final is not None and output is not None:
        session.print_object(final.raw, output)
    _show_result(job, final, output_filter, invocation)
    return for_job(final)


def print_manifest(
    connect: Callable[[], ClusterClient], options: JobOptions, namespace: str | None, output: str
) -> int:
    """Print the job that a run would submit. Without a cluster, it is built and validated on this machine."""
    try:
        _, manifest = RunStarter(connect(), options, show_notice).start(dry_run=True)
    except (errors.NoCluster, errors.Unreachable) as error:
        from disttrain.sdk.run.draft import build_manifest_offline

        show_notice(f"the cluster's default image and storage are not applied: {error}")
        manifest = build_manifest_offline(options, namespace or "default", show_notice)
        if namespace is None:
            del manifest["metadata"]["namespace"]
    session.print_object(manifest, output)
    show_notice("dry run: nothing was uploaded or created")
    return CliExitCode.SUCCEEDED


def list_files(options: JobOptions) -> int:
    """Print the files that a run would upload on stdout, and the files that it leaves out on stderr."""
    from disttrain.sdk.escape import escape_control_chars
    from disttrain.sdk.run.archive import check_size
    from disttrain.sdk.run.files import select_files

    selection = select_files(options.directory, include=options.include, exclude=options.exclude)
    for entry in selection.files:
        name = f"{entry.name} -> {entry.target}" if entry.target else entry.name
        print(f"{format_size(entry.size):>10}  {escape_control_chars(name)}", flush=True)
    for name, reason in selection.left_out.items():
        show_notice(f"left out {name}: {reason}")
    for notice in selection.notices:
        show_notice(notice)
    show_notice(f"files to upload: {len(selection.files)} ({format_size(selection.size)})")
    check_size(selection, options.max_upload_bytes)
    return CliExitCode.SUCCEEDED


def show_notice(text: str) -> None:
    """Print a message about the run itself. It may quote file names or the cluster."""
    from disttrain.sdk.escape import escape_control_chars

    session.err().print(f"disttrain: {escape_control_chars(text)}", soft_wrap=True)


def _stream(
    client: ClusterClient,
    job: Job,
    output_filter: OutputFilter[LogSource],
    invocation: Invocation,
    *,
    logs_to_stderr: bool,
    tail: int | None,
) -> Job | None:
    """Print logs and progress until the job has ended and its logs are complete. Return it, or None if deleted."""
    from disttrain.cli.follow import FollowView, wait_for_stored_step

    log_console = session.err() if logs_to_stderr else session.out()
    # The view is not entered, because the workers' output would break a live display.
    view = FollowView(session.err(), has_shown=output_filter.has_shown, invocation=invocation)
    merged: MergedStream[Update | LogLine] = MergedStream()
    merged.add(_FiniteSource(_watch_until_finished(client, job)), lambda update: update)
    merged.add(_FiniteSource(_follow_logs(client, job, tail)), lambda line: line)
    is_deleted = False
    try:
        for item in merged.read(tick=1.0):  # Without a tick, Windows would not deliver Ctrl-C.
            if isinstance(item, LogLine):
                for text in [item.text] if item.note else output_filter.feed((item.pod, item.rank), item.text):
                    _show_line(replace(item, text=text), log_console)
            elif item is not None:
                view.show(item)
                is_deleted = isinstance(item, JobDeleted)
    finally:
        for (pod, rank), text in output_filter.flush():
            _show_line(LogLine(pod, rank, "", text), log_console)
    if is_deleted or view.job is None:
        return None
    return wait_for_stored_step(client, view.job)


def _show_line(line: LogLine, console: Console) -> None:
    """Print a line. A reader that has gone, as with `| head`, must not turn the job's result into success."""
    try:
        logs.show([line], console)
    except BrokenPipeError, SystemExit:  # Rich raises SystemExit for a broken pipe.
        os.dup2(os.open(os.devnull, os.O_WRONLY), console.file.fileno())


def _watch_until_finished(client: ClusterClient, job: Job) -> Iterator[Update]:
    with closing(client.watch(job.name)) as updates:
        for update in updates:
            yield update
            if isinstance(update, JobUpdated) and update.job.finished:
                return


def _follow_logs(client: ClusterClient, job: Job, tail: int | None) -> Iterator[LogLine]:
    """Yield the logs. If they cannot be read, the run continues with only its progress."""
    is_large = job.workers + job.standby > MAX_STREAMS
    if is_large:
        yield LogLine(job.name, None, "", "showing only rank 0; disttrain logs --rank shows others", note=True)
    try:
        yield from client.read_logs(job.name, ranks=frozenset({0}) if is_large else None, follow=True, tail=tail)
    except errors.DisttrainError as error:
        yield LogLine(job.name, None, "", f"the logs cannot be shown: {error}", note=True)


class _FiniteSource[T]:
    """Adapts a generator that ends with the job. Another thread cannot close it, and the process exits anyway."""

    def __init__(self, items: Iterator[T]) -> None:
        self._items = items

    def __iter__(self) -> Iterator[T]:
        return self._items

    def close(self) -> None:
        pass


def _show_how_to_attach(job: Job, state: str) -> None:
    console = session.err()
    where = f"{job.name}{session.in_namespace(job)}"
    console.print(f"\n{state}")
    console.print(f"  → follow it: {session.prog()} follow {where}", soft_wrap=True)
    console.print(f"  → stream the logs: {session.prog()} logs {where} -f", soft_wrap=True)
    console.print(f"  → stop it: {session.prog()} delete {where}", soft_wrap=True)
    _show_download(job)


def _show_result(job: Job, final: Job | None, output_filter: OutputFilter[LogSource], invocation: Invocation) -> None:
    from disttrain.cli.follow import summary

    is_failed = final is not None and final.failed
    if final is not None and is_failed and final.status.progress is not None:  # The cause and the fix come last.
        _show_download(job)
    summary(final, session.err(), session.prog(), output_filter.has_shown, invocation)
    if not is_failed:
        _show_download(job)


def _show_download(job: Job) -> None:
    from disttrain.cli.render.advice import format_download_command

    session.err().print(f"to download the results:\n{format_download_command(job)}", soft_wrap=True)
