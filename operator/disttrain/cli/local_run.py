"""`disttrain run --local`: validates the job, runs it with `disttrain.local`, and prints its progress and result."""

from __future__ import annotations

import io
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from threading import RLock
from typing import TYPE_CHECKING, Any, TextIO

from disttrain.cli import session
from disttrain.cli.exits import CliExitCode
from disttrain.cli.render.run_output import OutputFilter
from disttrain.sdk import check, manifest
from disttrain.sdk.errors import BadInput, Invalid
from disttrain.sdk.job import Event, Job
from disttrain.sdk.run.options import JobOptions, apply_options, build_base_job, fill_cluster_fields
from disttrain.sdk.run.packages import add_packages
from disttrain.sdk.updates import EventOccurred, JobUpdated
from disttrain_contract.failures import FailureClass
from disttrain_contract.inspection import DEBUGGER_NOTICE
from disttrain_contract.log_lines import split_rank
from disttrain_contract.messages import LOST_OUTPUT_REASONS

if TYPE_CHECKING:
    from rich.console import Console

    from disttrain.cli.debug import LocalPrompt
    from disttrain.cli.follow import FollowView
    from disttrain.cli.render.rerun import Invocation

Manifest = dict[str, Any]


def run_locally(
    options: JobOptions,
    output_dir: Path | None,
    output: str | None,
    invocation: Invocation,
    *,
    detach: bool,
    dry_run: bool,
) -> int:
    """Run a job on this machine and return the exit code.

    Args:
        options: The job.
        output_dir: The job's directory, or None for a new one.
        output: The format in which to print the final job on stdout, which sends the workers' output to stderr.
        invocation: The command line, for the command that continues the run.
        detach: Whether --detach was given, which has no effect.
        dry_run: Whether to only print the job.
    """
    require_linux()
    if options.resume_job is not None and output_dir is not None:
        raise BadInput("--resume and --output-dir both name the directory of a local run", hint="remove one of them")
    from disttrain.local import adapt, directory, runner
    from disttrain.local.environment import expand_references, list_gpus
    from disttrain.local.options import adapt_options

    local_options = adapt_options(options, list_gpus(os.environ), detach=detach)
    job, objects = load_job(local_options.options)
    view = LocalRunView(sys.stderr if output else sys.stdout)
    for notice in local_options.notices:
        view.show_notice(notice)
    if dry_run:
        session.print_object(job, output or "yaml")
        return CliExitCode.SUCCEEDED
    os.environ.update(local_options.environment)
    if options.resume_job is not None:
        output_dir = directory.find_default_directory(options.resume_job)
    if output_dir is None:
        adapt.adapt_job(job, objects, Path.cwd(), os.environ)  # A job that is refused leaves no directory behind.
        output_dir = directory.create_default_directory(job["metadata"]["name"], session.now())
    output_dir = output_dir.resolve()
    local_job = adapt.adapt_job(job, objects, output_dir, os.environ)
    dashboard = f"to see its curves and failures: {session.prog()} dashboard {shlex.quote(str(output_dir))}"
    for notice in (f"the output directory is {output_dir}", dashboard, *local_job.notices):
        view.show_notice(notice)
    view.answer_debuggers(output_dir)
    result = runner.run_job(local_job, output_dir, view)
    final = Job(result.job)
    has_wrong_result = (failed := final.condition("Failed")) is not None and failed.reason in _WRONG_RESULTS
    if (final.succeeded or has_wrong_result) and final.storage_url:
        literal = {v["name"]: expand_references(v["value"], {}) for v in final.spec.get("env") or () if "value" in v}
        os.environ.update({**literal, **local_job.referenced_env})  # The job may have the bucket's credentials.
        _download_results(final.storage_url, output_dir / "bucket-copy", view)
    view.show_summary(final, output_dir, invocation)
    if output is not None:
        session.print_object(result.job, output)
    return _get_exit_code(final, result.stop_signal)


_WRONG_RESULTS = (*LOST_OUTPUT_REASONS, FailureClass.STALE_FILE, "NonFiniteWeights", "ReplicaDamaged")
"""The reasons for which a job fails although its files may be of use."""


def _download_results(url: str, destination: Path, view: LocalRunView) -> None:
    """Replace a directory with the job's files in its bucket, because `disttrain cp` needs a cluster."""
    from disttrain_runtime.checkpoint.remote import store as stores
    from disttrain_runtime.optional.bucket.view import list_job_files
    from disttrain_runtime.system.durable import write_file

    view.show_notice(f"downloading the job's files to {destination}")
    shutil.rmtree(destination, ignore_errors=True)
    try:
        for name, file in list_job_files(store := stores.connect(url)).items():
            if file.link or not (path := destination / name).resolve().is_relative_to(destination):
                continue
            path.parent.mkdir(parents=True, exist_ok=True)
            if write_file(path, store.read(file.key), file.mode & 0o777) != (file.size, file.sha256):
                raise OSError(f"{name} is missing or does not match its digest")
    except (OSError, stores.StoreError, KeyboardInterrupt) as error:
        shutil.rmtree(destination, ignore_errors=True)  # A part of the files could be taken for the result.
        view.show_notice(f"the files are only in {url}, because the download has failed: {error!r}")


def require_linux() -> None:
    """Raise `BadInput` on a system that cannot run a job locally."""
    if sys.platform != "linux":
        raise BadInput(
            f"--local needs Linux, but this system is {sys.platform}",
            hint="use WSL 2 on Windows, or a Linux container or virtual machine on macOS",
        )


def _get_exit_code(final: Job, stop_signal: int | None) -> int:
    if final.finished:
        return CliExitCode.SUCCEEDED if final.succeeded else CliExitCode.FAILED
    if stop_signal is None:
        return CliExitCode.REFUSED
    return CliExitCode.INTERRUPTED if stop_signal == signal.SIGINT else CliExitCode.TERMINATED


def load_job(options: JobOptions) -> tuple[Manifest, list[Manifest]]:
    """Return the job and the other objects of its file, after the validation that an API server would do."""
    if options.filename is not None:
        base, objects = manifest.read_with_objects(options.filename)
    else:
        base = build_base_job(options)
        objects = []
    base = add_packages(apply_options(base, options), options, lambda name: "source" not in base["spec"])
    job: Manifest = check.without_nulls(manifest.prepare(base, "default"))
    fill_cluster_fields(job.get("spec"))
    if options.name is not None:
        job["metadata"]["name"] = options.name
    elif "name" not in job["metadata"]:
        job["metadata"]["name"] = str(job["metadata"].pop("generateName")).rstrip("-")
    if errors := check.check(job):
        raise Invalid(f"{options.filename or 'the job'} is invalid", status=422, fields=tuple(errors))
    return job, objects


def _format_line(worker: int, line: str) -> bytes:
    if line.startswith("[agent] "):  # All workers share one log here, so the prefix has to say which one it is.
        line = f"[agent {worker}] {line.removeprefix('[agent] ')}"
    return f"{line}\n".encode(errors="surrogateescape")


class LocalRunView:
    """Prints the workers' output to one stream, and notices and the job's progress to stderr. It is thread-safe.

    A stream that has been closed, for example by `| head`, does not stop the training.
    """

    def __init__(self, worker_output: TextIO) -> None:
        self._worker_output = worker_output
        self._lock = RLock()
        self._filter: OutputFilter[tuple[int, str]] = OutputFilter()
        self._rendered = io.StringIO()
        self._follow: FollowView | None = None
        self._prompt: LocalPrompt | None = None

    def answer_debuggers(self, output_dir: Path) -> None:
        """Connect standard input to each rank of this run that reaches a breakpoint."""
        from disttrain.cli.debug import LocalPrompt
        from disttrain.local.inspection import LocalAccess

        def show(text: str) -> None:
            self._write(sys.stderr, text.encode(errors="replace"))

        self._prompt = LocalPrompt(LocalAccess(output_dir), show, self.show_notice)

    def show_notice(self, text: str) -> None:
        self._write(sys.stderr, f"disttrain: {text}\n".encode(errors="replace"))

    def show_output(self, worker: int, lines: bytes) -> None:
        shown = []
        with self._lock:
            for line in lines.decode(errors="surrogateescape").removesuffix("\n").split("\n"):
                rank, written = split_rank(line)
                prefix = "" if rank is None else f"[rank {rank}] "
                for text in self._filter.feed((worker, prefix), written):
                    shown.append(_format_line(worker, prefix + text))
            self._write(self._worker_output, b"".join(shown))
        if self._prompt is not None and DEBUGGER_NOTICE.encode() in lines:
            self._prompt.connect()

    def show_state(self, job: Manifest, new_events: Sequence[Manifest]) -> None:
        if self._follow is None:
            from disttrain.cli.follow import FollowView

            self._follow = FollowView(self._create_console())
        # A stop is a suspension, but the advice to change spec.suspend does not apply to a local run.
        for event in new_events:
            if not event["reason"].startswith("Suspend"):
                self._follow.show(EventOccurred(Event(event)))
        if not job["spec"].get("suspend"):
            self._follow.show(JobUpdated(Job(job)))
        self._flush_rendered()

    def show_summary(self, job: Job, output_dir: Path, invocation: Invocation | None = None) -> None:
        """Print the result of the run and the next steps."""
        from disttrain.cli.describe import print_local_summary

        with self._lock:
            for (worker, prefix), text in self._filter.flush():
                self._write(self._worker_output, _format_line(worker, prefix + text))
            print_local_summary(self._create_console(), job, output_dir, self._filter.has_shown, invocation)
        self._flush_rendered()

    def _create_console(self) -> Console:
        """Return a console that renders into a buffer. It has no live display, which worker output would break."""
        from rich.console import Console

        stderr = session.err()
        return Console(
            file=self._rendered, force_terminal=stderr.is_terminal, force_interactive=False, width=stderr.width,
            highlight=False, markup=False, emoji=False,
        )  # fmt: skip

    def _flush_rendered(self) -> None:
        text = self._rendered.getvalue()
        self._rendered.seek(0)
        self._rendered.truncate()
        self._write(sys.stderr, text.encode(sys.stderr.encoding, errors="replace"))

    def _write(self, stream: TextIO, data: bytes) -> None:
        with self._lock, suppress(OSError):
            while data:
                data = data[os.write(stream.fileno(), data) :]
