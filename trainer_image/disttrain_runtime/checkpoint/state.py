"""What `Checkpointer` needs from the state that it saves and restores.

A state is a set of named entries, and each entry becomes one file of the checkpoint. An entry is replicated (rank zero
writes it), rank-local or sharded (every rank that has one writes it). The defaults describe fully replicated state.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor

from disttrain_runtime.checkpoint.manifest import Fingerprint, Sampling
from disttrain_runtime.serialization.frozen import FrozenTensors

RECORD_KEY = "disttrain_record"
"""An optional entry of a checkpoint or a transfer, with which the loaded state is verified."""


class CheckpointableState(ABC):
    """State that can be saved at a sync point. Values are nested dicts, lists, scalars and tensors."""

    @property
    def is_sharded(self) -> bool:
        """Whether each rank has a shard of the model and no rank has all of it."""
        return False

    @property
    def has_rank_local_state(self) -> bool:
        """Whether ranks have entries that no other rank has. The value is the same on all ranks."""
        return False

    @property
    def num_checkpoint_writers(self) -> int:
        """How many ranks, counted from rank zero, contribute entries to a checkpoint."""
        return 1

    @property
    def keys_stable_until_update(self) -> frozenset[str]:
        """The entries that only the optimizer step changes, and that may be copied while the next step computes."""
        return frozenset()

    def forward_mutable_tensors(self) -> Iterable[Tensor]:
        """Return the tensors in `keys_stable_until_update` that a forward pass may change nevertheless."""
        return ()

    def frozen_tensors(self) -> FrozenTensors:
        """Return this rank's parameters that are not trained, which are stored and sent only if they differ.

        This is a hint. Their values are compared every time, so a tensor that changes nevertheless is still saved.
        """
        return {}

    def static_files(self) -> Mapping[str, bytes]:
        """Return files that rank zero stores with the checkpoints, once for all of them. A restore ignores them.

        Their names consist of lowercase letters, digits, underscores and dots. They are constant within a process.
        """
        return {}

    @abstractmethod
    def fingerprint(self) -> Fingerprint:
        """Return the shapes and types that a checkpoint must match to be loaded."""

    @abstractmethod
    def sampling(self) -> Sampling:
        """Return the sampling settings that a checkpoint must match to be loaded."""

    @abstractmethod
    def data_position(self, step: int) -> tuple[int, int]:
        """Return the epoch, and the samples of it that were consumed, after `step` steps. For the manifest only."""

    @abstractmethod
    def state_dict(self) -> Mapping[str, Any]:
        """Return the replicated entries, with the live tensors."""

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the replicated entries. Rank-local state stays as it is."""

    @abstractmethod
    def checkpoint_state(self) -> Mapping[str, Any]:
        """Return the entries that this rank contributes to a checkpoint. No two ranks return the same key."""

    @abstractmethod
    def load_checkpoint_state(self, state: Mapping[str, Any]) -> None:
        """Load a checkpoint. Every rank is given the entries of all ranks.

        If `is_sharded`, tensors with dimensions are `LazyTensor` objects, of which a rank reads only what it holds.
        """

    @abstractmethod
    def broadcast_initial_state(self) -> None:
        """Give all ranks the same initial state when there is no checkpoint. Collective."""
