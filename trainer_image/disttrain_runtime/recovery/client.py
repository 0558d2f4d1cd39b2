"""The interface between a `TrainingSession` and its client, such as the integration with a framework."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor

from disttrain_contract.messages import Finding
from disttrain_runtime.checkpoint.framework import CallIdentity
from disttrain_runtime.rank import privacy
from disttrain_runtime.recovery.saving.save import CheckpointSaver, Draft, TakenSnapshot


class PlainResume(Enum):
    """Who carries out a *plain resume*, the last method of recovery after the session's own restore has failed.

    In a plain resume, the program continues as it would under torchrun, so the recovery is not exact.
    """

    FRAMEWORK = auto()
    """A framework loads the client's checkpoint."""
    SCRIPT = auto()
    """The script loads the state that it has saved itself."""
    NOBODY = auto()
    """The client gets the same state again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingCall:
    """One call of a framework's `train()` or `fit()`, one training loop of a script, or a `Task`.

    Attributes:
        identity: The call's model, settings and data. Its `framework` is the name of the integration in the status.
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
    compares_steps: bool = field(default_factory=lambda: not privacy.is_private_script)
    is_task: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Fresh:
    """There is no earlier state, so training starts at the beginning."""

    step: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class FromSnapshot:
    """Training continues from a complete snapshot.

    Attributes:
        world_size: The size of the group that took the snapshot.
        directory: Where the agents have stored the snapshot, or an empty string if it is in memory.
    """

    step: int
    world_size: int | None
    directory: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class FromCheckpoint:
    """Training continues from a verified checkpoint of this call.

    Attributes:
        path: The directory in which this rank can read the checkpoint.
        world_size: The size of the group that wrote the checkpoint.
        digest: The digest of the checkpoint's manifest.
        has_optimizers: Whether the session has added the optimizers to the client's files.
    """

    step: int
    path: Path
    world_size: int
    digest: str
    has_optimizers: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class FromScript:
    """The script or its framework loads the state, as it would under torchrun.

    Attributes:
        path: The checkpoint that the framework must load, or None if the script has already loaded its state.
        is_plain: Whether this is the `PlainResume`, because the session could not restore its own state. `path` is
            then the directory of a verified checkpoint. Otherwise it is the checkpoint that the script has named.
    """

    step: int
    path: Path | None = None
    is_plain: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Finished:
    """The call has finished earlier, so the client only loads the result. See `FromCheckpoint` for the attributes."""

    step: int
    path: Path
    world_size: int
    digest: str
    has_optimizers: bool


Start = Fresh | FromSnapshot | FromCheckpoint | FromScript | Finished
"""Where the client enters its loop. In each case, `step` is the number of completed steps."""


def get_checkpoint_path(start: Start) -> Path | None:
    """Return the checkpoint to load, whether it is verified or the script has named it."""
    return None if isinstance(start, Fresh | FromSnapshot) else start.path


def get_saved_world_size(start: Start) -> int | None:
    """Return the size of the group that made the step, if that is known."""
    return None if isinstance(start, Fresh | FromScript) else start.world_size


def is_from_memory(start: Start) -> bool:
    """Return whether the state has stayed in memory, so that no earlier job with other settings can have made it."""
    return isinstance(start, FromSnapshot) and not start.directory


def has_optimizers(start: Start) -> bool:
    """Return whether the session loads the optimizers, so that the client must not."""
    return start.has_optimizers if isinstance(start, FromCheckpoint | Finished) else isinstance(start, FromSnapshot)


@dataclass(frozen=True, slots=True, kw_only=True)
class Capture:
    """One rank's state at a sync point, as nested tensors, numbers, strings, lists and dicts.

    The tensors may be live ones, on any device. The session adds the optimizers and the tracked state, finds out which
    state is equal on the replicas, and leaves out the frozen weights.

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
    """The outcome of a review for the results of `SessionClient.list_weights`.

    Attributes:
        has_changed: Whether the weights of any rank differ from the previous review.
        finding: The new difference between the replicas, if training may continue with one.
    """

    step: int
    has_changed: bool
    are_replicas_equal: bool
    finding: Finding | None


class SessionClient(ABC):
    """A training call. The session calls each method on all ranks, and only at a sync point or in the restore."""

    is_capture_read_only: ClassVar[bool] = False
    """Whether `capture` runs no hook that could change a model or an optimizer, so that the review still holds."""

    @abstractmethod
    def list_weights(self) -> Sequence[Tensor]:
        """Return the parameters, or this rank's shards of them, or nothing if they are unknown.

        Single ranks also call this in `end_step`, so it must neither communicate nor wait for the device.
        """

    @abstractmethod
    def capture(self) -> Capture:
        """Return this rank's present state for a snapshot. This must not communicate."""

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy `Capture.state` into the live objects. A rank that a resize has added gets a replica's state."""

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

    def describe_data_obstacle(self) -> str:
        """Return a clause that says why a restart may not get the same data, or "". It follows `prepare_review`."""
        return ""

    def has_consumed_input(self) -> bool:
        """Return whether the data obstacle is input that the steps have used up, such as the messages of a queue."""
        return False

    def check_weights(self, review: WeightReview) -> None:  # noqa: B027 - Optional.
        """Raise an error if training must not continue with these weights."""

    def prepare_save(self, saver: CheckpointSaver, reason: SaveReason) -> bool:
        """Wait for an earlier checkpoint if that is needed, and return whether to write this one."""
        return saver.wait_for_reads(is_optional=reason is SaveReason.PERIODIC)

    def save_checkpoint(self, saver: CheckpointSaver, request: SaveRequest) -> None:
        """Write a checkpoint with `save_files`. Training waits for all files that `Draft.deferred` has not taken."""
        is_result = request.reason is SaveReason.RESULT

        def write() -> None:
            with saver.save(request.step, is_finished=is_result, snapshot=request.snapshot) as draft:
                if draft is not None:
                    self.save_files(draft)

        if is_result:
            saver.save_result(request.step, write)
        else:
            write()

    def repair_checkpoints(self) -> None:  # noqa: B027 - Optional.
        """Write the damaged files again that `StartingPoint.needs_repair` is about."""
