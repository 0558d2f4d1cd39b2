"""What a `TrainingSession` and its client, such as the integration with a framework, tell each other."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain_contract.messages import Finding
from disttrain_runtime.checkpoint.framework import CallIdentity
from disttrain_runtime.checkpoint.manager import StartingPoint
from disttrain_runtime.recovery.save import CheckpointSaver, Draft, TakenSnapshot


class PlainResume(Enum):
    """Who resumes a call when the runtime's own restore has failed."""

    FRAMEWORK = auto()
    """A framework loads the client's checkpoint."""
    SCRIPT = auto()
    """The script loads what it has saved itself."""
    NOBODY = auto()
    """The client gets the same state again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingCall:
    """One call of a framework's `train()` or `fit()`, one training loop of a script, or a `Task`.

    Attributes:
        identity: What the call trains. Its `framework` is the name of the integration in the status.
        device: The device on which this rank trains.
        is_sharded: Whether the ranks hold different parts of the model or of the optimizer.
        obstacle: Why only the checkpoints of all ranks can restore the call, or an empty string.
        checks_data_position: Whether the client adds the outcome of that check to `TrainingSession.checks`.
        kept_checkpoints: How many checkpoints the script itself keeps, if it has a limit.
        saves_optimizers: Whether the client's checkpoints have the optimizers' state dicts.
        num_shards: The number of shards, if a group of any size that has as many can continue from a snapshot.
        plain_resume: The last method of recovery.
        compares_steps: False if the losses depend on timing, or must not leave the process.
        is_task: Whether the runtime owns the loop, so that the replicas must agree and a start at step 0 is exact.
    """

    identity: CallIdentity
    device: torch.device
    is_sharded: bool = False
    obstacle: str = ""
    checks_data_position: bool = False
    kept_checkpoints: int | None = None
    saves_optimizers: bool = True
    num_shards: int | None = None
    plain_resume: PlainResume = PlainResume.FRAMEWORK
    compares_steps: bool = True
    is_task: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """Where the client enters its loop.

    Attributes:
        step: The number of completed steps.
        checkpoint: A checkpoint or the beginning, or None if the state comes from a snapshot.
        world_size: The size of the group that made the step, if that is known.
        is_from_volume: Whether the state was stored, so that an earlier job with other settings may have made it.
        loads_optimizers: Whether the session loads the optimizers, so that the client must not.
    """

    step: int
    checkpoint: StartingPoint | None = None
    world_size: int | None = None
    is_from_volume: bool = False
    loads_optimizers: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Capture:
    """One rank's state at a sync point, as nested tensors, numbers, strings, lists and dicts.

    The tensors may be live ones, on any device. The session adds the optimizers and the tracked state, finds out what
    is equal on the replicas, and leaves out the frozen weights.

    Attributes:
        position: The little that the client needs early, to go to this point of its loop.
        state: The weights, and whatever else it loads when it is there.
    """

    position: Mapping[str, Any]
    state: Mapping[str, Any]


class SaveReason(Enum):
    """Why a checkpoint is written."""

    PERIODIC = auto()
    BEST = auto()
    """The step has the best evaluation so far."""
    STOP = auto()
    RESULT = auto()


@dataclass(frozen=True, slots=True)
class SaveRequest:
    """One checkpoint.

    Attributes:
        snapshot: The one that has just been taken, or None on all ranks.
    """

    step: int
    reason: SaveReason
    snapshot: TakenSnapshot | None


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightReview:
    """What the ranks have found out about the results of `SessionClient.list_weights`.

    Attributes:
        has_changed: Whether those of any rank differ from the previous review.
        finding: The new difference between the replicas, if training may continue with one.
    """

    step: int
    has_changed: bool
    are_replicas_equal: bool
    finding: Finding | None


class SessionClient(ABC):
    """A training call. The session calls each method on all ranks, and only at a sync point or in the restore."""

    @abstractmethod
    def list_weights(self) -> Sequence[Tensor]:
        """Return the parameters, or this rank's parts of those of a sharded model, or nothing if that is unknown.

        Single ranks also call this in `end_step`, so it must neither communicate nor wait for the device.
        """

    @abstractmethod
    def capture(self) -> Capture:
        """Return this rank's present state for a snapshot. This must not communicate."""

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy `Capture.state` into the live objects. A rank that a resize has added gets that of a replica."""

    def save_files(self, draft: Draft) -> None:
        """Write this rank's files of a checkpoint. A client implements either this or `save_checkpoint`."""
        raise NotImplementedError

    def read_position(self, directory: Path) -> Mapping[str, Any] | None:
        """Return `Capture.position` from the files of a checkpoint."""
        return None

    def load_files(self, directory: Path) -> None:  # noqa: B027 - Optional.
        """Load a checkpoint, unless a framework has done so."""

    # Few clients need the following.

    def count_shards(self, world_size: int) -> int:
        """Return the n for which rank r of a sharded call holds shard r modulo n."""
        return world_size

    def list_wrappers(self) -> Sequence[torch.nn.Module]:
        """Return the modules that are or contain a wrapper of DDP."""
        return ()

    def list_drifting_weights(self) -> Sequence[Tensor]:
        """Return the weights outside `list_weights` that differ between the replicas, but must be finite too."""
        return ()

    def list_untracked_optimizer_state(self) -> Mapping[str, Tensor]:
        """Return the tensors of the optimizers that `StateRoots` leaves out, by names that do not change."""
        return {}

    def prepare_review(self) -> None:  # noqa: B027 - Optional.
        """Bring the tracked objects up to date, before a review and the snapshot or checkpoint that may follow it."""

    def check_weights(self, review: WeightReview) -> None:  # noqa: B027 - Optional.
        """Raise an error if training must not continue with these weights."""

    def prepare_save(self, saver: CheckpointSaver, reason: SaveReason) -> bool:
        """Wait for an earlier checkpoint if that is needed, and return whether to write this one."""
        return True

    def save_checkpoint(self, saver: CheckpointSaver, request: SaveRequest) -> None:
        """Write a checkpoint with `save_files`, while training waits."""
        with saver.save(request.step, is_finished=request.reason is SaveReason.RESULT) as draft:
            if draft is not None:
                self.save_files(draft)

    def repair_checkpoints(self) -> None:  # noqa: B027 - Optional.
        """Write the damaged files again that `StartingPoint.needs_repair` is about."""
