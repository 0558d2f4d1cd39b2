"""Display a running job: a live view on a terminal, and plain lines in a pipe or a CI log.

Example:
    with FollowView(console) as view:
        for update in client.watch("mnist"):
            view.show(update)
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING

from disttrain.cli import session
from disttrain.cli.describe import print_ending, print_escalation
from disttrain.cli.render import advice, formatting, rerun
from disttrain.cli.render.palette import TONES, state_style
from disttrain.cli.render.progress_log import LogEntry, ProgressLog
from disttrain.sdk import errors, pending
from disttrain.sdk.job import Job
from disttrain.sdk.updates import JobUpdated, Tick, Update
from disttrain_contract.messages import RecoveryMode
from disttrain_operator.core.lifecycle.finish import ADVICE_SEPARATOR
from disttrain_operator.manifests.meta import parse_time

if TYPE_CHECKING:
    from datetime import datetime

    from rich.console import Console, RenderableType
    from rich.live import Live

    from disttrain.sdk.cluster import ClusterClient

STORE_SECONDS, STORE_POLL_SECONDS = 60.0, 0.5
"""How long and how often the command asks for the step that the pods of a failed job have stored."""
PLAIN_EVERY_SECONDS = 10.0
"""Interval between progress lines when the output is not a terminal."""
REFRESH_PER_SECOND = 4
NO_STATUS_SECONDS = 20.0
"""If a job has no status after this long, the operator is probably not running."""


class FollowView:
    """A context manager that renders the updates of `Client.watch`."""

    def __init__(
        self,
        console: Console,
        *,
        plain_every: float = PLAIN_EVERY_SECONDS,
        has_shown: Callable[[str], bool] = lambda _: False,
        invocation: rerun.Invocation | None = None,
    ) -> None:
        self._has_shown = has_shown
        self._invocation = invocation
        self._held_since: object = None
        self._advice: set[str] = set()
        self._console = console
        self._live: Live | None = None
        self._plain_every = plain_every
        self._log = ProgressLog()
        self._start_time = time.monotonic()
        self._last_progress_time = float("-inf")
        self._last_progress_step: int | None = None
        self._warned_no_status = False
        self.job: Job | None = None
        """The most recent state of the job."""

    def __enter__(self) -> FollowView:
        if self._console.is_interactive:
            from rich.live import Live

            # The panel is transient, because the final summary replaces it.
            self._live = Live(
                console=self._console, get_renderable=self._panel, refresh_per_second=REFRESH_PER_SECOND, transient=True
            )
            self._live.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._live.__exit__(kind, error, trace)
            self._live = None

    def show(self, update: Update) -> None:
        """Render one update."""
        if isinstance(update, JobUpdated):
            status = update.job.status
            if self.job is not None and self.job.status.incarnation != status.incarnation and status.progress:
                self._last_progress_step = status.progress.step  # It stays in the status until the new group's step.
            self.job = update.job
        for line in self._log.lines(update):
            self._print(line)
        if isinstance(update, JobUpdated):
            self._print_advice(pending.explain_job(update.job))
            self._print_hold(update.job)
        elif isinstance(update, Tick):
            self._warn_if_no_status()
        if self._live is None:
            self._print_plain_progress()

    def print_line(self, text: str, tone: str = "") -> None:
        """Print an additional line. `tone` is "good", "bad" or empty."""
        self._print(LogEntry(None, "", text, tone))

    def _print(self, line: LogEntry) -> None:
        from rich.text import Text

        style = TONES.get(line.tone, "")
        reason = f"{line.reason:<18} " if line.reason else ""
        text = Text.assemble(
            (formatting.format_clock_time(line.time), "dim"), "  ", (reason, f"bold {style}"), (line.message, style)
        )
        self._console.print(text, soft_wrap=True)

    def _print_advice(self, suggestions: list[str]) -> None:
        for suggestion in suggestions:
            if suggestion not in self._advice:
                self._advice.add(suggestion)
                self.print_line(f"→ {suggestion}")

    def _print_hold(self, job: Job) -> None:
        """Print the error and the command that continues, once for each hold. The summary comes only after it."""
        if (hold := job.status.hold) is not None and not job.finished and hold.since != self._held_since:
            self._held_since = hold.since
            print_ending(self._console, job, self._has_shown, rerun.for_held_job(job, self._invocation))

    def _warn_if_no_status(self) -> None:
        has_no_status = self.job is not None and not self.job.has_status
        if has_no_status and not self._warned_no_status and time.monotonic() - self._start_time > NO_STATUS_SECONDS:
            self._warned_no_status = True
            self.print_line(advice.NO_STATUS, "bad")

    def _print_plain_progress(self) -> None:
        progress = self.job.status.progress if self.job is not None else None
        due = time.monotonic() - self._last_progress_time >= self._plain_every
        if (
            self.job is None
            or progress is None
            or progress.step == self._last_progress_step
            or not (due or self.job.finished)
        ):
            return
        self._last_progress_time = time.monotonic()
        self._last_progress_step = progress.step
        checkpoint = formatting.format_checkpoint(self.job)
        parts = (
            f"step {formatting.format_steps(self.job)}",
            formatting.format_progress(self.job),
            f"workers {formatting.format_workers(self.job)}",
            f"checkpoint {checkpoint}" if checkpoint != formatting.NONE else "",
        )
        self.print_line("  ".join(part for part in parts if part))

    def _panel(self) -> RenderableType:
        return panel(self.job, session.now()) if self.job is not None else ""


def panel(job: Job, now: datetime) -> RenderableType:
    """Build the status panel that stays at the bottom of the terminal."""
    from rich.console import Group
    from rich.text import Text

    began = parse_time(job.status.start_time) or job.created
    head = Text.assemble(
        (job.name, "bold"), "  ", (job.state, state_style(job.state)), "  ", (formatting.format_age(began, now), "dim")
    )
    foot = Text.assemble(
        ("workers ", "dim"),
        formatting.format_workers(job),
        ("   checkpoint ", "dim"),
        formatting.format_checkpoint(job),
        ("   recoveries ", "dim"),
        formatting.format_recoveries(job),
    )
    return Group(head, *_bar(job), foot)


def _bar(job: Job) -> list[RenderableType]:
    """Build the progress bar, or nothing if the job reports no progress."""
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    progress = job.status.progress
    if progress is None:
        return []
    line = Table.grid(padding=(0, 1))
    done = ProgressBar(total=progress.total_steps, completed=progress.step, width=40, pulse=not progress.total_steps)
    line.add_row(
        done, Text(f"step {formatting.format_steps(job)}", style="bold"), Text(formatting.format_progress(job))
    )
    return [line]


def summary(
    job: Job | None,
    console: Console,
    prog: str = "disttrain",
    has_shown: Callable[[str], bool] = lambda _: False,
    invocation: rerun.Invocation | None = None,
) -> None:
    """Print the result of a job and suggested next steps. See `print_ending` for `has_shown`."""
    from rich.text import Text

    if job is None:
        return
    ended = job.condition("Failed" if job.failed else "Succeeded")
    style = TONES["bad" if job.failed or job.status.problems else "good"] if job.finished else ""
    detail = f": {ended.message.partition(ADVICE_SEPARATOR)[0]}" if ended is not None else ""
    console.print(Text.assemble((formatting.format_outcome(job, job.state), f"bold {style}"), detail), soft_wrap=True)
    if pace := formatting.format_progress(job):
        console.print(Text(f"  step {formatting.format_steps(job)}  {pace}"))
    if job.is_recoverable is False:
        console.print(Text(f"  recoverable: {formatting.format_recoverable(job)}", style=TONES["bad"]), soft_wrap=True)
    if exactness := formatting.format_exactness(job):
        console.print(Text(f"  recoveries {formatting.format_recoveries(job)}"), soft_wrap=True)
        style = TONES["bad"] if job.is_recovery_exact is False else ""
        console.print(Text(f"  exact: {exactness}", style=style), soft_wrap=True)
    print_escalation(console, job, session.now())
    for suggestion in advice.for_job(job, prog):
        console.print(Text(f"  → {suggestion}"), soft_wrap=True)
    print_ending(console, job, has_shown, rerun.for_job(job, invocation))


def wait_for_stored_step(client: ClusterClient, job: Job) -> Job:
    """Return a failed job once its pods have stored their snapshot and exited, or as it is if that takes long."""
    deadline = time.monotonic() + STORE_SECONDS
    with suppress(errors.DisttrainError, KeyboardInterrupt):
        while _may_store_snapshot(job) and time.monotonic() < deadline:
            time.sleep(STORE_POLL_SECONDS)
            job = client.get_job(job.name)
    return job


def _may_store_snapshot(job: Job) -> bool:
    status = job.status
    is_counted = status.checkpoint is not None and status.checkpoint.lost_steps is not None
    takes_snapshots = status.instrumentation is not None and status.instrumentation.recovery == RecoveryMode.MEMORY
    return takes_snapshots and not is_counted and not job.storage_url and bool(job.claim_name and rerun.for_job(job))
