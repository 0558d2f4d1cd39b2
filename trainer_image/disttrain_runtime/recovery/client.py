"""What a `TrainingSession` and its client, such as the integration with a framework, tell each other."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.checkpoint.framework import CallIdentity
from disttrain_runtime.checkpoint.manager import StartingPoint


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
        is_task: Whether the loop is the runtime's own. Its random numbers follow from the step, its weights must be
            finite and equal on all replicas, and every error ends the process.
        num_shards: The number of shards, if a group of any size that has as many can continue from their copies.
        has_rank_state: Whether the client has a `SessionClient.rank_state_dict`.
        has_framework_resume: Whether a framework can load the client's checkpoints without the runtime.
    """

    identity: CallIdentity
    device: torch.device
    is_sharded: bool = False
    obstacle: str = ""
    checks_data_position: bool = False
    kept_checkpoints: int | None = None
    saves_optimizers: bool = True
    is_task: bool = False
    num_shards: int | None = None
    has_rank_state: bool = False
    has_framework_resume: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """Where the client enters its loop.

    Attributes:
        step: The number of completed steps.
        checkpoint: A checkpoint or the beginning, or None if the state comes from `StateRestorer.load_state`.
    """

    step: int
    checkpoint: StartingPoint | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncPoint:
    """The last completed optimizer step.

    Attributes:
        snapshot: What the client has passed to `end_step` or `set_snapshot`.
        locals: What the ranks have passed to `before_update`, by rank. Only `write_checkpoint` gets that of all.
        revision: How often the snapshot has been replaced by a later one.
        stage: How often `advance_sync_point` has been called since the step.
    """

    step: int
    snapshot: Mapping[str, Any]
    locals: Mapping[int, bytes]
    revision: int = 0
    stage: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryState:
    """What the previous processes have left in memory.

    Attributes:
        state: The result of `SessionClient.state_dict`, on the CPU. `confirm_restore` empties it.
        snapshot: That of the sync point.
        local: What the rank with this number has passed to `before_update`, or another rank if there was none.
        world_size: The size of the group that made the step.
        rank_state: The `SessionClient.rank_state_dict` of the process that this one replaces, if that has survived.
    """

    state: dict[str, Any]
    snapshot: Mapping[str, Any]
    local: bytes
    world_size: int
    rank_state: Mapping[str, Any] = field(default_factory=dict)


class SessionClient(ABC):
    """A training call. These methods do not communicate, unless noted."""

    @abstractmethod
    def list_weights(self) -> Sequence[Tensor]:
        """Return the parameters, or this rank's parts of those of a sharded model, or nothing if that is unknown."""

    @abstractmethod
    def count_shards(self, world_size: int) -> int:
        """Return the n for which rank r holds shard r modulo n. It is 1 for a replicated model."""

    @abstractmethod
    def state_dict(self, point: SyncPoint) -> Mapping[str, Any]:
        """Return the weights of `point`, and what else is equal on replicas, as tensors, numbers, lists and dicts.

        The tensors may be live ones, on any device. The session adds the optimizers.
        """

    @abstractmethod
    def write_checkpoint(self, directory: Path, point: SyncPoint) -> None:
        """Write the files that all ranks of a replicated model would have written at `point`."""

    def rank_state_dict(self, point: SyncPoint) -> Mapping[str, Any]:
        """Return the state of `point` that only this rank has, and that is too large to be sent in each step."""
        return {}

    def roll_back(self) -> None:  # noqa: B027 - Optional.
        """Undo what an interrupted step has changed and the session does not track. The group has been left."""

    def repair_checkpoints(self) -> None:  # noqa: B027 - Optional.
        """Write the damaged files again that `StartingPoint.needs_repair` is about. Collective."""
