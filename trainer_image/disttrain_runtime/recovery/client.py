"""What a `TrainingSession` and its client, such as the integration with a framework, tell each other."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor

from disttrain_runtime.checkpoint.framework import CallIdentity, StartingPoint


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingCall:
    """One call of a framework's `train()` or `fit()`.

    Attributes:
        identity: What the call trains. Its `framework` is the name of the integration in the status.
        device: The device on which this rank trains.
        is_sharded: Whether the ranks hold different parts of the model or of the optimizer.
        obstacle: Why only the checkpoints of all ranks can restore the call, or an empty string.
        checks_data_position: Whether the client adds the outcome of that check to `TrainingSession.checks`.
        kept_checkpoints: How many checkpoints the script itself keeps, if it has a limit.
        adapts_interval: Whether to choose the interval of checkpoints from their cost, unless the job has one.
        saves_optimizers: Whether the client's checkpoints have the optimizers' state dicts.
    """

    identity: CallIdentity
    device: torch.device
    is_sharded: bool = False
    obstacle: str = ""
    checks_data_position: bool = False
    kept_checkpoints: int | None = None
    adapts_interval: bool = False
    saves_optimizers: bool = True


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
    """

    state: dict[str, Any]
    snapshot: Mapping[str, Any]
    local: bytes
    world_size: int


class SessionClient(Protocol):
    """A training call. None of these methods communicates."""

    def list_weights(self) -> Sequence[Tensor]:
        """Return the parameters, or this rank's parts of those of a sharded model, or nothing if that is unknown."""

    def count_shards(self, world_size: int) -> int:
        """Return the n for which rank r holds shard r modulo n. It is 1 for a replicated model."""

    def state_dict(self, point: SyncPoint) -> Mapping[str, Any]:
        """Return the weights of `point`, and what else is equal on replicas, as tensors, numbers, lists and dicts.

        The tensors may be live ones, on any device. The session adds the optimizers.
        """

    def write_checkpoint(self, directory: Path, point: SyncPoint) -> None:
        """Write the files that all ranks of a replicated model would have written at `point`."""
