"""`SavedSteps`: which steps are on the volume or being written, and which of them retention must keep."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Protocol

from disttrain_contract.messages import LossSpike
from disttrain_runtime.checkpoint import space
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import Manifest
from disttrain_runtime.checkpoint.retention import find_step_before_spike
from disttrain_runtime.checkpoint.store import CheckpointStore
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.system.volume_state import run_or_defer


class CurrentCall(Protocol):
    """What the parts of a `CheckpointManager` know about its training call. See that class."""

    config: WorkerConfig
    call_name: str
    volume: Volume | None

    def open_call(self) -> Volume: ...
    def describe_checkpoint(self, manifest: Manifest, *, is_finished: bool) -> Callable[[Path], Manifest]: ...
    def record_commit(self, volume: Volume, fence: Fence, step: int, *, is_finished: bool) -> None: ...


class SavedSteps:
    """One process's knowledge of the job's checkpoints. The search and each commit keep the attributes up to date.

    Attributes:
        drafts: When each draft of this process was created. Any other draft is a leftover.
        latest: The step that this process has last committed or restored, by the directory of its call.
        known: The steps that have been on the volume, or None if that is unknown. The best of them is still there.
        rejected: The steps of the current call that the search could not use.
        loss_spike: The latest argument of `record_spike`, with the checkpoint that is kept for it.
    """

    def __init__(self, call: CurrentCall, store: CheckpointStore) -> None:
        self._call = call
        self._store = store
        self.drafts: dict[Path, float] = {}
        self.last_draft_step = 0
        self.latest: dict[str, int] = {}
        self.known: set[int] | None = None
        self.rejected: set[int] = set()
        self.loss_spike: LossSpike | None = None
        self.has_new_spike = False

    def is_saving(self, step: int) -> bool:
        """Return whether the save of `step` is in progress."""
        return bool(self.drafts) and step == self.last_draft_step

    @property
    def is_saving_best(self) -> bool:
        """Whether the step that `protect_best` has named first is being saved."""
        return any(map(self.is_saving, (self._store.best_steps or ())[:1]))

    def has_checkpoint(self, step: int) -> bool:
        """Return whether `step` is on the volume or being written. Without a volume, every step counts."""
        return self.known is None or step in self.known or self.is_saving(step)

    def protect_best(self, best: Sequence[int], step: int) -> None:
        """Keep retention from deleting the checkpoint with the best evaluation.

        Args:
            best: Steps from best to worst. The first one that is on the volume is kept.
            step: The current step, which may be about to be saved. If that fails, the next best stays.
        """
        self._store.best_steps = tuple(each for each in best if each == step or self.has_checkpoint(each))

    def record_spike(self, spike: LossSpike) -> None:
        """Keep retention from deleting the last checkpoint before a loss spike. Any thread of rank zero may do so."""
        self.loss_spike = spike
        if self._call.config.job_dir is None:
            return
        volume = self._call.volume or Volume(self._call.config.job_dir, self._call.call_name)

        def record() -> None:
            volume.create()
            volume.add_spike(spike.step)
            steps = {self.last_draft_step} if self.drafts else set()
            steps |= set(volume.steps()) - self.rejected
            self.loss_spike = replace(spike, checkpoint_step=find_step_before_spike(steps, spike.step))
            self.has_new_spike = True

        run_or_defer(record)

    def record_incomplete_step(self, step: int) -> None:
        """Keep retention from deleting the last checkpoint before a step whose state is incomplete. Rank zero only."""
        if self._call.config.job_dir is None:
            return
        volume = self._call.volume or Volume(self._call.config.job_dir, self._call.call_name)

        def record() -> None:
            volume.create()
            volume.add_incomplete_step(step)

        run_or_defer(record)

    def make_room(self, size: int | None = None) -> None:
        """Delete older checkpoints of all calls. See `space.make_room`. Runs in the background thread."""
        space.make_room_from_caches(self._store.volume, size)
        if (fence := self._store.fence) is not None:
            best = [step for step in self._store.best_steps or () if step not in self.rejected]
            for call, step in list(self.latest.items()):
                space.make_room(Volume(self._store.volume.job_dir, call), fence, step, best, size)
