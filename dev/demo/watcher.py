"""Watches the demo's job with a live progress bar and kills one worker after the first checkpoint."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Protocol

from rich.console import Console
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from disttrain.sdk import EventOccurred, Job, JobDeleted, JobUpdated, Update

ENTRYPOINT = "digits.with_nan:build"
"""Its NaN is healed before the first checkpoint, and so before the kill."""
TIMEOUT_SECONDS = 600.0
UNBOUND_CLAIM_MESSAGE = "unbound immediate PersistentVolumeClaims"
"""The scheduler reports this briefly while the job's volume is provisioned. The demo hides it."""
IMAGE_ERRORS = frozenset({"ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"})
"""The images were just loaded, so these errors will not resolve themselves."""
LOG_INTERVAL_SECONDS = 5.0
"""The minimum interval between progress lines when the output is not a terminal."""


@dataclass
class DemoOutcome:
    """What happened during the demo."""

    job: Job | None = None
    killed: str | None = None
    abort_reason: str | None = None
    """Why the demo stopped waiting before the job finished."""
    seconds: float = 0.0


class UpdateSource(Protocol):
    """The SDK's client, or a local run."""

    def watch(self, name: str) -> Iterator[Update]:
        """Yield the changes of a job."""


class JobWatcher:
    """Follows one job and calls `kill` with a pod name once. `method` tells the user what `kill` does."""

    def __init__(
        self,
        client: UpdateSource,
        name: str,
        kill: Callable[[str], None],
        method: str = "kubectl delete pod --grace-period=0 --force",
    ) -> None:
        self._client = client
        self._name = name
        self._kill = kill
        self._method = method
        self._console = Console(soft_wrap=True)
        self._bar = Progress(
            TextColumn("{task.description:<34}"),
            BarColumn(),
            MofNCompleteColumn(),
            TextColumn("{task.fields[note]}"),
            console=self._console,
        )
        self._task = self._bar.add_task("starting", total=None, note="")
        self._outcome = DemoOutcome()
        self._last_logged_at = 0.0

    def run(self) -> DemoOutcome:
        """Watch until the job finishes, is deleted or cannot start. Raises SystemExit on a timeout."""
        started = time.monotonic()
        with (
            Live(self._bar, console=self._console, refresh_per_second=4) if self._console.is_terminal else nullcontext()
        ):
            for update in self._client.watch(self._name):
                if isinstance(update, EventOccurred) and UNBOUND_CLAIM_MESSAGE not in update.event.message:
                    mark = "!" if update.event.warning else "·"
                    self._console.print(f"  {mark} {update.event.reason}: {update.event.message}", markup=False)
                if isinstance(update, JobUpdated):
                    self._handle_update(update.job)
                if isinstance(update, JobDeleted):
                    self._outcome.job = None
                if isinstance(update, JobDeleted) or self._is_done():
                    break
                if time.monotonic() - started > TIMEOUT_SECONDS:
                    raise SystemExit(
                        f"the job did not finish within {TIMEOUT_SECONDS:.0f} s: "
                        f"see `kubectl describe dtj {self._name}`"
                    )
        self._outcome.seconds = time.monotonic() - started
        return self._outcome

    def _handle_update(self, job: Job) -> None:
        self._outcome.abort_reason = _find_abort_reason(job)
        self._outcome.job = job
        progress = job.status.progress
        step, total = (progress.step, progress.total_steps) if progress is not None else (0, None)
        self._show_progress(job, step, total)
        if self._outcome.killed is None and _is_ready_for_kill(job):
            self._kill_worker(job)

    def _is_done(self) -> bool:
        return self._outcome.abort_reason is not None or (self._outcome.job is not None and self._outcome.job.finished)

    def _kill_worker(self, job: Job) -> None:
        pod = f"{job.name}-{job.workers - 1}"
        self._console.print(
            f"\n  ✂ killing worker pod {pod} ({self._method})\n",
            markup=False,
        )
        self._outcome.killed = pod
        self._kill(pod)

    def _show_progress(self, job: Job, step: int, total: int | None) -> None:
        status = job.status
        ready = status.workers.summary if status.workers is not None else "0"
        loss = f"loss {status.progress.loss:.4f}" if status.progress and status.progress.loss is not None else ""
        text = f"{job.state}, workers {ready}"
        if self._console.is_terminal:
            self._bar.update(self._task, completed=step, total=total, description=text, note=loss)
        elif time.monotonic() - self._last_logged_at >= LOG_INTERVAL_SECONDS:
            self._last_logged_at = time.monotonic()
            self._console.print(f"  {text}, step {step}/{total or '?'} {loss}", markup=False)


def _is_ready_for_kill(job: Job) -> bool:
    """Return whether the job is running and has a checkpoint.

    Checkpoints are reported immediately but steps only every five seconds, in which a fast machine finishes the job.
    """
    saved = job.status.checkpoint is not None and job.status.checkpoint.last_committed is not None
    return saved and job.state == "Running"


def _find_abort_reason(job: Job) -> str | None:
    ready = job.condition("WorkersReady")
    if ready is None or ready.reason not in IMAGE_ERRORS:
        return None
    return f"{ready.message}; `make image-load` builds and loads the images"
