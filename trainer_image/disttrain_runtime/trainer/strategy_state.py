"""Adapts a `Strategy` to the `TrainingState` interface of the recovery engine.

The engine knows nothing about strategies, and a strategy knows nothing about the engine. Besides forwarding calls,
the adapter adds what makes a step of a `Task` replayable: the sample order and the RNG seeds both follow from the step
number, so neither has any state to save. Only a stream adds its position. `Evaluations` are saved as well.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.checkpoint.lazy import read_tensors
from disttrain_runtime.checkpoint.manifest import Fingerprint, Sampling
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.buddy import ShardedState
from disttrain_runtime.recovery.rng import RNG_SCHEME, RngStream, reseed
from disttrain_runtime.recovery.snapshot.tracker import StateRoots
from disttrain_runtime.recovery.state import TrainingState
from disttrain_runtime.serialization.frozen import FrozenTensors
from disttrain_runtime.strategies.combined_optimizer import list_optimizers
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.trainer.evaluations import Evaluations
from disttrain_runtime.trainer.stream import Stream

_STREAM = "stream"


class StrategyState(TrainingState):
    """The model, optimizer and data position of a `Task`."""

    def __init__(
        self,
        strategy: Strategy,
        order: SampleOrder | Stream,
        *,
        evaluations: Evaluations | None = None,
        is_elastic: bool = False,
        static_files: Mapping[str, bytes] | None = None,
    ) -> None:
        self._has_lost_state = False
        self._strategy = strategy
        self._order = order
        self._evaluations = evaluations or Evaluations()
        self._is_elastic = is_elastic
        self._seed = order.seed
        self._rng_rank = 0
        self.load_check = strategy.load_check
        self._static_files = static_files or {}

    @override
    def join(self, group: Group) -> None:
        strategy = self._strategy
        strategy.join(group)
        if strategy.is_sharded and not strategy.lockstep:
            # Scaling up ends a group at any moment and must lose no step. Ranks can disagree on the setting, because
            # a pod keeps the configuration that it was created with.
            strategy.lockstep = bool(group.all_reduce_max([self._is_elastic])[0])

    @override
    def find_roots(self) -> StateRoots | None:
        strategy = self._strategy
        # With privacy, an attribute may hold activations, which must not leave this rank without noise.
        if strategy.is_sharded or strategy.sync.uses_snapshot or strategy.sync.owns_update or strategy.privacy:
            return None
        task = strategy.task
        data = {"train_data": task.train_data, "eval_data": task.eval_data, "schedule": strategy.state.schedule}
        return StateRoots(
            models={"model": strategy.model},
            objects={"loss": task.loss},
            get_optimizers=lambda: list_optimizers(strategy.optimizer),
            excluded=data | {f"extra_state[{name!r}]": value for name, value in task.extra_state.items()},
            has_modes=False,
        )

    @override
    def on_load_checkpoint(self, step: int) -> None:
        self._strategy.reapply_hyperparameters(step)

    @override
    def begin_training(self, step: int) -> None:
        self._seed = self._strategy.rng_seed(self._order.seed)
        self._rng_rank = self._strategy.dp_info.rng_rank

    @override
    def begin_step(self, step: int) -> None:
        reseed(self._seed, RngStream.MODEL, step, self._rng_rank)

    @override
    def sampling(self) -> Sampling:
        order = self._order
        return Sampling(seed=order.seed, randomness=RNG_SCHEME, samples=order.samples, batch_size=order.batch_size)

    @override
    def data_position(self, step: int) -> tuple[int, int]:
        return self._order.epoch(step), self._order.position(step)

    @override
    def static_files(self) -> Mapping[str, bytes]:
        return self._static_files

    @property
    @override
    def shards(self) -> ShardedState | None:
        return self._strategy if self._strategy.is_sharded else None

    def _add_loop_state(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        stream = {_STREAM: self._order.state_dict()} if isinstance(self._order, Stream) else {}
        return {**state, **stream, **self._evaluations.state_dict()}

    def _load_loop_state(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Load the evaluations and the position of a stream, and return the rest of the state."""
        state = self._evaluations.load_from(state)
        if not isinstance(self._order, Stream):
            return state
        self._order.load_state_dict(read_tensors(state[_STREAM]))
        return {key: value for key, value in state.items() if key != _STREAM}

    # The remaining members forward to the strategy.

    @override
    def live_objects(self) -> Mapping[str, object]:
        return self._strategy.live_objects()

    @property
    @override
    def is_asynchronous(self) -> bool:
        return self._strategy.sync.is_asynchronous

    @property
    @override
    def lockstep(self) -> bool:
        return self._strategy.lockstep

    @property
    @override
    def is_sharded(self) -> bool:
        return self._strategy.is_sharded

    @property
    @override
    def has_rank_local_state(self) -> bool:
        return self._strategy.has_rank_local_state

    @property
    @override
    def num_checkpoint_writers(self) -> int:
        return self._strategy.num_checkpoint_writers

    @property
    @override
    def keys_stable_until_update(self) -> frozenset[str]:
        return self._strategy.keys_stable_until_update

    @override
    def is_sync_step(self, completed_steps: int) -> bool:
        return self._strategy.is_sync_step(completed_steps)

    @override
    def can_roll_back(self) -> bool:
        if self.module_snapshot is not None:
            with torch.no_grad():
                self._strategy.plan.restore_buffers()  # It has a copy even of those that change for the first time.
            is_lost = bool(self.module_snapshot.find_lost())
        else:
            is_lost = self._strategy.is_update_interrupted
        self._has_lost_state |= is_lost and not self.is_sharded  # A sharded model is built anew.
        return not is_lost

    @override
    def rollback(self) -> None:
        self._strategy.rollback()
        if self.module_snapshot is not None:
            self.module_snapshot.roll_back()

    @override
    def replicated_tensors(self) -> Sequence[Tensor]:
        return self._strategy.replicated_tensors()

    @override
    def rank_local_tensors(self) -> Sequence[Tensor]:
        return self._strategy.rank_local_tensors()

    @override
    def forward_mutable_tensors(self) -> Iterable[Tensor]:
        return self._strategy.forward_mutable_tensors()

    @override
    def frozen_tensors(self) -> FrozenTensors:
        return self._strategy.frozen_tensors()

    @override
    def fingerprint(self) -> Fingerprint:
        return self._strategy.fingerprint()

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return self._add_loop_state(self._strategy.state_dict())

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._strategy.load_state_dict(self._load_loop_state(state))

    @override
    def checkpoint_state(self) -> Mapping[str, Any]:
        state = self._strategy.checkpoint_state()
        return self._add_loop_state(state) if self._strategy.group.is_rank_zero else state

    @override
    def load_checkpoint_state(self, state: Mapping[str, Any]) -> None:
        self._strategy.load_checkpoint_state(self._load_loop_state(state))

    @override
    def broadcast_initial_state(self) -> None:
        if self._has_lost_state:  # Its weights and optimizer have trained, so they must not pass for step 0.
            raise RecoveryError("no rank has usable state and there is no checkpoint, so the processes restart")
        self._strategy.broadcast_initial_state()
