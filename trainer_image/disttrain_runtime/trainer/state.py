"""`TaskState`: presents the state of a `Task` to the `TrainingSession`, and loads what the session has found.

The sample order and the seeds both follow from the step number, so neither has any state to save. Only a stream adds
its position. `Evaluations` are saved as well.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import xxhash
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, Sampling
from disttrain_runtime.checkpoint.sharing import FileWriter, SnapshotFile
from disttrain_runtime.checkpoint.task.checkpoints import TaskCheckpoints
from disttrain_runtime.checkpoint.task.lazy import read_tensors
from disttrain_runtime.checkpoint.task.snapshot import SnapshotBuffers, make_static_files
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import MemoryState, SessionClient, SyncPoint
from disttrain_runtime.recovery.dtensors import is_dtensor
from disttrain_runtime.recovery.rng import RNG_SCHEME
from disttrain_runtime.recovery.snapshot.tracker import StateRoots
from disttrain_runtime.serialization.digests import digest_state, find_differences, summarize_names
from disttrain_runtime.serialization.frozen import digest_each
from disttrain_runtime.strategies.combined_optimizer import list_optimizers
from disttrain_runtime.strategies.parallel.shard import persistent_buffers
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.strategies.train_state import MODEL, OPTIMIZER
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.torch_compat.pytree import tree_map_only
from disttrain_runtime.trainer.evaluations import Evaluations
from disttrain_runtime.trainer.stream import Stream

_STRATEGY, _STREAM, _RESULTS, _DUE_STEP, _RANK = "strategy", "stream", "results", "due_step", "rank"


class TaskState(SessionClient):
    """The model, the optimizer and the data position of a `Task`. Create it after the warm-up, and then call `join`.

    Args:
        strategy: Has the model and the optimizer.
        order: Has the data position.
        evaluations: Has the results so far.
        static_files: Are stored with the checkpoints, once for all of them. A restore ignores them.

    Attributes:
        is_tracked: Whether the session keeps the optimizers, and what training changes outside the state dicts.
            Otherwise the strategy rolls back and loads all that it has.
        open_evaluation: The step whose evaluation may have changed tracked state that a rollback would undo.
    """

    checkpoints: TaskCheckpoints

    def __init__(
        self,
        strategy: Strategy,
        order: SampleOrder | Stream,
        evaluations: Evaluations,
        static_files: Mapping[str, bytes],
    ) -> None:
        self._strategy = strategy
        self._order = order
        self._evaluations = evaluations
        self._static_files = make_static_files(static_files)
        self._buffers = SnapshotBuffers()
        self._fingerprint = strategy.fingerprint()
        sync = strategy.sync
        # With privacy, an attribute may hold activations, which must not leave this rank without noise.
        self.is_tracked = not (strategy.is_sharded or sync.uses_snapshot or sync.owns_update or strategy.privacy)
        self.open_evaluation: int | None = None
        self._has_peer_buffers = False
        self._result: dict[str, str] | None = None
        self._built = {} if strategy.is_sharded else digest_each(strategy.frozen_tensors()[MODEL])
        """The digests of the frozen parameters that every process has without loading them."""

    def join(self, runtime: RankRuntime) -> None:
        """Open the checkpoints, after the strategy has joined its group. Collective."""
        order = self._order
        config = runtime.config
        digest = xxhash.xxh3_64_intdigest(json.dumps(self._built).encode()) >> 1
        if self._built and sum(self._strategy.group.all_reduce_max([digest, -digest])):
            self._built = {}
        sampling = Sampling(seed=order.seed, randomness=RNG_SCHEME, samples=order.samples, batch_size=order.batch_size)
        self.checkpoints = TaskCheckpoints(
            config,
            runtime.reporter,
            ExpectedCheckpoint(job=config.identity.job, sampling=sampling, fingerprint=self._fingerprint),
            lambda step: (order.epoch(step), order.position(step)),
            runtime.clock,
            runtime.is_cancelled,
        )

    def build_roots(self) -> StateRoots:
        """Return what the session tracks and compares."""
        strategy = self._strategy
        task = strategy.task
        if not self.is_tracked:
            return StateRoots(
                models={},
                is_sharded=strategy.is_sharded,
                is_tracked=False,
                read_state=strategy.comparable_state,
                describe_layout=lambda: json.dumps([strategy.config.synchronization.method, strategy.layout()]),
            )
        data = {"train_data": task.train_data, "eval_data": task.eval_data, "schedule": strategy.state.schedule}
        return StateRoots(
            models={"model": strategy.model},
            objects={"loss": task.loss},
            get_optimizers=lambda: list_optimizers(strategy.optimizer),
            excluded=data | {f"extra_state[{name!r}]": value for name, value in task.extra_state.items()},
            has_modes=False,
            read_state=lambda: _omit(strategy.state_dict(), MODEL, OPTIMIZER),
        )

    # The interface of a `SessionClient`

    @override
    def list_weights(self) -> Sequence[Tensor]:
        return self._strategy.replicated_tensors()

    @override
    def count_shards(self, world_size: int) -> int:
        return self._strategy.num_shards

    @override
    def roll_back(self) -> None:
        self._strategy.rollback()
        if self._result is not None and self._result != digest_state(self._strategy.state_dict()):
            raise RecoveryError("Task.on_end has changed the state of the last step")

    def record_result(self) -> None:
        """Keep what changes from now on out of a recovery, which would save it as the result of training."""
        self._result = digest_state(self._strategy.state_dict())

    @override
    def state_dict(self, point: SyncPoint) -> Mapping[str, Any]:
        state = dict(self._strategy.state_dict())
        if self.is_tracked:
            del state[OPTIMIZER]
        if self._built:
            frozen = digest_each(self._strategy.frozen_tensors()[MODEL])
            state[MODEL] = _omit(state[MODEL], *(name for name in frozen if frozen[name] == self._built.get(name)))
        results = _omit(self._evaluations.results, self.open_evaluation)
        loop = {_RESULTS: results, _DUE_STEP: self._evaluations.due_step, **self._get_stream_state()}
        return {_STRATEGY: _to_plain(state), _RANK: self._strategy.group.rank, **loop}

    @override
    def rank_state_dict(self, point: SyncPoint) -> Mapping[str, Any]:
        return _to_plain(self._strategy.rank_local_state())

    @override
    def write_checkpoint(self, directory: Path, point: SyncPoint) -> None:
        state = {**self._strategy.state_dict(), **self._get_stream_state(), **self._evaluations.state_dict()}
        files = SnapshotBuffers().capture(state, self._strategy.frozen_tensors())
        writer = FileWriter()
        for name, file in (files | self._static_files).items():
            writer.write(directory, name, file)

    @override
    def repair_checkpoints(self) -> None:
        strategy = self._strategy
        if strategy.is_sharded:  # Only then does a shard have its frozen parameters.
            strategy.broadcast_initial_state(is_provisional=True)
        self.checkpoints.repair(strategy.checkpoint_state(), strategy.frozen_tensors())

    # Checkpoints

    def check_checkpoint(self) -> None:
        """Raise `TaskError` now if the state could not be saved later. Call this when the optimizer has its state."""
        self._buffers.record_frozen(self._strategy.checkpoint_state(), self._strategy.frozen_tensors())

    def capture_files(self, copy: MemoryState | None) -> dict[str, SnapshotFile]:
        """Return this rank's files of a checkpoint. They refer to the `copy` of this step if there is one."""
        strategy = self._strategy
        group = strategy.group
        copy = copy if strategy.is_sharded else None
        state = strategy.checkpoint_state(*((copy.state[_STRATEGY], copy.rank_state) if copy is not None else ()))
        if group.is_rank_zero:
            state = {**state, **self._get_stream_state(), **self._evaluations.state_dict()}
        if not state:
            return {}
        shard = group.rank if strategy.is_sharded or strategy.has_rank_local_state else None
        files = self._buffers.capture(state, strategy.frozen_tensors(), shard=shard, is_stable=copy is not None)
        return files | self._static_files if group.is_rank_zero else files

    def _get_stream_state(self) -> dict[str, Any]:
        return {_STREAM: self._order.state_dict()} if isinstance(self._order, Stream) else {}

    # Loading

    def load_checkpoint(self, path: Path, *, with_optimizer: bool) -> None:
        """Load a checkpoint that any layout has written. Collective."""
        strategy = self._strategy
        state = self.checkpoints.read(path, strategy.group, {} if strategy.is_sharded else strategy.frozen_tensors())
        state = self._evaluations.load_from(state)
        if isinstance(self._order, Stream):
            self._order.load_state_dict(read_tensors(state.pop(_STREAM)))
        strategy.load_checkpoint_state(state if with_optimizer else _omit(state, OPTIMIZER))

    def load_memory(self, loaded: MemoryState) -> None:
        """Load the results of `state_dict` and `rank_state_dict`. Collective."""
        strategy = self._strategy
        state = loaded.state[_STRATEGY]
        self._evaluations.results = dict(loaded.state[_RESULTS])
        self._evaluations.due_step = loaded.state[_DUE_STEP]
        if isinstance(self._order, Stream):
            self._order.load_state_dict(loaded.state[_STREAM])
        if not strategy.is_sharded:
            state = {**state, MODEL: {**strategy.frozen_tensors()[MODEL], **state[MODEL]}}
        strategy.load_state_dict(state, loaded.rank_state)
        self._has_peer_buffers = loaded.state[_RANK] != strategy.group.rank

    def report_lost_buffers(self, checks: RecoveryChecks) -> None:
        """Report it if rank zero, whose buffers the result has, has got those of another rank. Collective.

        Call this after the first new step, which shows the buffers that differ between the ranks.
        """
        if self.is_tracked:
            return
        model = self._strategy.model
        group = self._strategy.group
        kept = {id(buffer) for buffer in persistent_buffers(model) if not (is_dtensor(buffer) or buffer.is_meta)}
        own = digest_state({name: buffer for name, buffer in model.named_buffers() if id(buffer) in kept})
        first = json.loads(group.broadcast_bytes(json.dumps(own if self._has_peer_buffers else {}).encode()))
        if names := [name for name in find_differences(first, own) if name in own]:
            checks.add_not_restored(f"rank 0's own values of {summarize_names(names)}")


def _omit(state: Mapping[Any, Any], *keys: object) -> dict[Any, Any]:
    omitted = set(keys)
    return {key: value for key, value in state.items() if key not in omitted}


def _to_plain(state: Mapping[str, Any]) -> dict[str, Any]:
    """Convert quantized tensors as a checkpoint does. The comparison after the load reports the difference."""

    def convert(tensor: Tensor) -> Tensor:
        if type(tensor.detach()) is Tensor:
            return tensor
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device).copy_(tensor.detach())

    return dict(tree_map_only(Tensor, convert, state))
