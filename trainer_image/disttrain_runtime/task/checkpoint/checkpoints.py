"""`TaskCheckpoints`: the checkpoints of a `Task`, which are directly in the job's `checkpoints` directory."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from typing_extensions import override

from disttrain_contract.checkpoint_files import name_digests_file
from disttrain_contract.messages import Restore
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manager import CheckpointManager, StartingPoint
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, FrozenFileError, Manifest, VerifiedCheckpoint
from disttrain_runtime.checkpoint.memory_file import TASK_CALL
from disttrain_runtime.checkpoint.sharing import repair_shared_files
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import StorageError
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.serialization.frozen import FrozenTensors
from disttrain_runtime.task.checkpoint.files import TaskFiles
from disttrain_runtime.task.checkpoint.restore import parse_digests, read_checkpoint, verify


class TaskCheckpoints(CheckpointManager):
    """Finds, describes and reads checkpoints in the runtime's own format.

    Args:
        config: The configuration of this rank.
        reporter: Receives the outcome of each save and restore.
        expected: The fields that a checkpoint must match to be loaded.
        locate: Returns the epoch, and the samples of it that were consumed, after a number of steps.
        clock: Returns monotonic seconds.
        is_cancelled: Ends a wait for remote storage.
    """

    def __init__(
        self,
        config: WorkerConfig,
        reporter: Reporter,
        expected: ExpectedCheckpoint,
        locate: Callable[[int], tuple[int, int]],
        clock: Callable[[], float],
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(config, reporter, clock, is_cancelled)
        self._expected = expected
        self.fingerprint = expected.fingerprint
        """That of the state that is being saved."""
        self._locate = locate
        self._verified: VerifiedCheckpoint | None = None
        self._has_repaired = False
        self._store.protect_script_saves(self.writer.make_room_after_commits)
        self.join(config)

    @property
    @override
    def call_number(self) -> int:
        return TASK_CALL if self.is_enabled else 0

    @override
    def identify_call(self, *, by_position: bool = False) -> str:
        return json.dumps(asdict(self._expected))

    @override
    def is_due(self, step: int) -> bool:
        is_busy = self.committer.is_committing
        last = self._store.last_save
        if not is_busy and math.isinf(last.at) and self.steps.known is not None:
            # The restart may have interrupted a save, so the interval counts from the volume's last checkpoint.
            self._store.last_save = replace(last, step=max((s for s in self.steps.known if s < step), default=0))
        return super().is_due(step) and not is_busy  # A slow disk lengthens the interval, and not the step.

    @override
    def _find_starting_point(self, fence: Fence, named: Path | None) -> tuple[StartingPoint, Restore]:
        volume = self.open_call()
        result, message = self._store.find(volume, self._expected, verify)
        found = self._verified = result.verified
        self.steps.rejected = result.rejected
        self.steps.known = {*volume.steps(), *result.remote_steps} - result.rejected
        if (chosen := self._store.chosen_step) is not None:
            self.steps.known = {step for step in self.steps.known if step <= chosen}
        if result.list_reasons(FrozenFileError) and not self._has_repaired:
            return StartingPoint(needs_repair=True), message
        if found is None and result.list_reasons(FrozenFileError):  # A start at step 0 would delete those checkpoints.
            raise StorageError(
                "training was not started, because the checkpoints share a damaged file of frozen parameters, and "
                f"the model's own cannot replace it ({'; '.join(message.skipped)}). Resume with the original "
                "frozen weights and number of shards, or set spec.checkpoint.resume to Never to start at step 0"
            )
        self.committer.sweep(volume, fence)
        if found is None:
            return StartingPoint(), message
        step = self.steps.latest[volume.call] = found.manifest.step
        start = StartingPoint(path=volume.path(step), step=step, is_verified=True, digest=found.digest)
        return replace(start, world_size=found.manifest.world_size), message

    @override
    def describe_checkpoint(self, manifest: Manifest, *, is_finished: bool) -> Callable[[Path], Manifest]:
        epoch, position = self._locate(manifest.step)
        expected = self._expected
        initial = expected.fingerprint if expected.fingerprint != self.fingerprint else None
        manifest = replace(manifest, fingerprint=self.fingerprint, initial_fingerprint=initial)
        return lambda _: replace(manifest, epoch=epoch, position=position, sampling=expected.sampling)

    def read(self, path: Path, group: Group, frozen: FrozenTensors) -> dict[str, Any]:
        """Return the state in the checkpoint that `restore` has chosen. Collective. See `read_checkpoint`."""
        verified, self._verified = self._verified, None
        return read_checkpoint(path, verified, group, frozen)

    def repair(self, state: Mapping[str, Any], frozen: FrozenTensors) -> None:
        """Replace the damaged files of frozen parameters by this rank's own, if its own have the original contents.

        Args:
            state: The state that this rank would contribute to a checkpoint of step 0.
            frozen: Its frozen parameters.
        """
        self._has_repaired = True
        volume = self.open_call()
        listed = {}
        for key, tensors in frozen.items():
            with suppress(OSError, ValueError):  # The newest checkpoint says which of them the file has.
                digests = sorted(volume.checkpoints.glob(f"step-*/{name_digests_file(key)}"))
                if key in state:
                    for path in digests[-1:]:
                        listed[key] = {
                            name: tensors[name] for name in parse_digests(path.read_bytes()) if name in tensors
                        }
        repair_shared_files(volume, TaskFiles().capture({key: state[key] for key in listed}, listed))
