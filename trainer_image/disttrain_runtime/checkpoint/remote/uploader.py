"""Connects rank zero's `Checkpointer` to remote storage. Without `spec.checkpoint.remote` it does nothing."""

from __future__ import annotations

from disttrain_contract.messages import RemoteCopy
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint
from disttrain_runtime.checkpoint.opening import Fetch
from disttrain_runtime.checkpoint.remote.mirror import Mirror
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.run_record import RunRecord


class RemoteUploader:
    """Owns the `Mirror` while this process is rank zero, and reports its uploads to the agent."""

    def __init__(self, config: WorkerConfig, reporter: Reporter) -> None:
        self._config, self._reporter = config, reporter
        self._mirror: Mirror | None = None

    def open(self, run: RunRecord, call: str = "") -> None:
        """Create the mirror, because this process has become rank zero. `call` is that of the `Volume`."""
        checkpoint, job_dir = self._config.run.checkpoint, self._config.job_dir
        if self._mirror is None and checkpoint.remote is not None and job_dir is not None:
            url = f"{checkpoint.remote.rstrip('/')}/{call}" if call else checkpoint.remote
            self._mirror = Mirror(url, job_dir, checkpoint.keep, run=run, resume=checkpoint.resume, call=call)

    def make_fetcher(self, fence: Fence, expected: ExpectedCheckpoint) -> Fetch | None:
        """Return the function with which a restore downloads a checkpoint, if there is remote storage."""
        mirror = self._mirror
        return (lambda rejected_names: mirror.fetch(fence, expected, rejected_names)) if mirror is not None else None

    def offer(self, fence: Fence, step: int | None, *, is_new: bool = False) -> None:
        """Upload the committed checkpoint of `step` if it is not there yet. This also retries an interrupted upload."""
        if self._mirror is not None and step is not None:
            self._report(self._mirror.offer(fence, step, is_new=is_new))

    def poll(self) -> None:
        """Report the uploads that have ended."""
        if self._mirror is not None:
            self._report(self._mirror.poll())

    def flush(self) -> None:
        """Wait for the last upload, at the end of training."""
        if self._mirror is not None:
            self._report(self._mirror.flush())

    def close(self) -> None:
        """Stop the mirror, because this process is no longer rank zero."""
        if self._mirror is not None:
            self._mirror.close()
            self._mirror = None

    def _report(self, events: list[RemoteCopy]) -> None:
        for event in events:
            self._reporter.report_remote_copy(event)
