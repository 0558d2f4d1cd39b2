"""The interface through which `RecoveryEngine` rolls back, transfers and checks the state of its client.

`StrategyState` implements it for a `Task`.

It rests on the notion of a sync point: the end of a step after which all ranks have consistent state. Training is
saved, stopped and resumed only at sync points.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence

from torch import Tensor

from disttrain_runtime.checkpoint.state import CheckpointableState
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.buddy import ShardedState
from disttrain_runtime.recovery.load_check import LoadCheck
from disttrain_runtime.recovery.snapshot.modules import ModuleSnapshot
from disttrain_runtime.recovery.snapshot.tracker import StateRoots


class TrainingState(CheckpointableState):
    """The state of one rank, which outlives the process group."""

    load_check: LoadCheck
    """Every method that loads state records here what it has not restored."""

    module_snapshot: ModuleSnapshot | None = None
    """The engine sets this after the first load, if `find_roots` returns any."""

    def find_roots(self) -> StateRoots | None:
        """Return where state outside the state dicts can be found, or None if it cannot be tracked."""
        return None

    @abstractmethod
    def live_objects(self) -> Mapping[str, object]:
        """Return the modules and optimizers that train, by name. Rank-local ones are left out."""

    @property
    def is_asynchronous(self) -> bool:
        """Whether the result depends on when messages arrive, so that no two runs are bit-identical."""
        return False

    @property
    def shards(self) -> ShardedState | None:
        """The interface for buddy replication if the state is sharded, otherwise None."""
        return None

    @property
    def lockstep(self) -> bool:
        """Whether `RecoveryEngine.before_update` waits for all ranks, so that none updates before all of them can."""
        return False

    @abstractmethod
    def join(self, group: Group) -> None:
        """Attach to a new process group. Collective. A rollback or a load follows."""

    def on_load_checkpoint(self, step: int) -> None:
        """Finish a start from the checkpoint of `step`, or from the initial state if `step` is 0."""

    def begin_training(self, step: int) -> None:
        """Prepare for a call of the train function, with the state after `step` steps in place on all ranks."""

    def begin_step(self, step: int) -> None:
        """Prepare for the step with this zero-based index."""

    def is_sync_step(self, completed_steps: int) -> bool:
        """Return whether there is a sync point after this many steps. All ranks must give the same answer.

        A state that knows only after the step returns False before it.
        """
        return True

    def can_roll_back(self) -> bool:
        """Return whether `rollback` can restore the last sync point. If not, the rank recovers like a new one."""
        return True

    @abstractmethod
    def rollback(self) -> None:
        """Undo everything since the last sync point."""

    @abstractmethod
    def replicated_tensors(self) -> Sequence[Tensor]:
        """Return the tensors that must be finite and bit-identical on all ranks at a sync point."""

    def rank_local_tensors(self) -> Sequence[Tensor]:
        """Return the tensors that differ between ranks but must be finite at a sync point."""
        return ()
