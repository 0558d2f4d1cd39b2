"""What rank 0 copies to the store of the job (`spec.checkpoint.remote`). Without one nothing here does anything."""

from __future__ import annotations

from disttrain_contract.messages import RemoteCopy
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint
from disttrain_runtime.checkpoint.opening import Fetch
from disttrain_runtime.checkpoint.remote.mirror import Mirror
from disttrain_runtime.checkpoint.run_record import RunRecord
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.metrics.reporting import Reporter


class RemoteUploader:
    """Its mirror lives from `open` to `close`, as long as this rank leads."""

    def __init__(self, config: WorkerConfig, reporter: Reporter) -> None:
        self._config, self._reporter = config, reporter
        self._mirror: Mirror | None = None

    def open(self, run: RunRecord) -> None:
        """This rank leads."""
        checkpoint, job_dir = self._config.run.checkpoint, self._config.job_dir
        if self._mirror is None and checkpoint.remote is not None and job_dir is not None:
            self._mirror = Mirror(checkpoint.remote, job_dir, checkpoint.keep, run=run, resume=checkpoint.resume)

    def fetching(self, fence: Fence, expected: ExpectedCheckpoint) -> Fetch | None:
        """How a restore gets what the volume lacks."""
        mirror = self._mirror
        return (lambda useless: mirror.fetch(fence, expected, useless)) if mirror is not None else None

    def offer(self, fence: Fence, step: int | None) -> None:
        """What is on the volume and perhaps not in the store yet. A copy that was broken off is made anew this way, too."""
        if self._mirror is not None and step is not None:
            self._tell(self._mirror.offer(fence, step))

    def poll(self) -> None:
        """Tell what has become of copies."""
        if self._mirror is not None:
            self._tell(self._mirror.poll())

    def settle(self) -> None:
        """The end of training: wait for the last copy."""
        if self._mirror is not None:
            self._tell(self._mirror.flush())

    def close(self) -> None:
        """This rank leads no more."""
        if self._mirror is not None:
            self._mirror.close()
            self._mirror = None

    def _tell(self, events: list[RemoteCopy]) -> None:
        for event in events:
            self._reporter.copied(event)
