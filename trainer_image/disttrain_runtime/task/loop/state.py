"""`TaskState`: presents the state of a `Task` to the `TrainingSession`, and loads the state that it has found.

The sample order and the seeds both follow from the step number, so neither has any state to save. Only a stream adds
its position. `Evaluations` are saved as well.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import xxhash
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, Sampling
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.tensor_source import TensorSource
from disttrain_runtime.errors import DivergedError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.checks.weights import WeightChanges
from disttrain_runtime.recovery.client import Capture, SaveReason, SaveRequest, SessionClient, WeightReview
from disttrain_runtime.recovery.saving.save import CheckpointSaver
from disttrain_runtime.recovery.state.buffers import list_buffers
from disttrain_runtime.recovery.tracking.records import read_record
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.serialization.digests import digest_each, iterate_leaves
from disttrain_runtime.task.checkpoint.checkpoints import TaskCheckpoints
from disttrain_runtime.task.checkpoint.files import TaskFiles, make_static_files
from disttrain_runtime.task.checkpoint.lazy import read_tensors
from disttrain_runtime.task.loop.attributes import add_attributes
from disttrain_runtime.task.loop.checkpointing import TaskSaver
from disttrain_runtime.task.loop.evaluations import Evaluations
from disttrain_runtime.task.loop.stream import Stream
from disttrain_runtime.task.rng import RNG_SCHEME
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies.combined_optimizer import list_optimizers
from disttrain_runtime.task.strategies.parallel.shard import unwrap_compiled
from disttrain_runtime.task.strategies.strategy import Strategy
from disttrain_runtime.task.strategies.train_state import MODEL, OPTIMIZER
from disttrain_runtime.torch_compat.pytree import tree_map_only

_STRATEGY, _STREAM, _RESULTS, _DUE_STEP, _RANK = "strategy", "stream", "results", "due_step", "rank"
_RANK_LOCAL = "rank_local"


class TaskState(SessionClient):
    """The model, the optimizer and the data position of a `Task`. Create it after the warm-up, and then call `join`.

    Args:
        strategy: Has the model and the optimizer.
        order: Has the data position.
        evaluations: Has the results so far.
        static_files: Are stored with the checkpoints, once for all of them. A restore ignores them.

    Attributes:
        is_tracked: Whether the session keeps the optimizers and compares the live weights. Otherwise the strategy
            loads both, and the session keeps only the state that training changes outside the state dicts.
        session_loads_optimizers: The result of `has_optimizers` for the start of the call.
        changes: Whether the weights still change.
        before_review: Called on all ranks before each review, and therefore before each snapshot and checkpoint.
    """

    checkpoints: TaskCheckpoints
    _saver: TaskSaver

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
        self._files = TaskFiles()
        self._fingerprint = strategy.fingerprint()
        self._resizable = set(() if strategy.is_sharded else list_buffers(unwrap_compiled(strategy.model)))
        sync = strategy.sync
        self.is_tracked = not (strategy.is_sharded or sync.has_local_steps or sync.owns_update or strategy.privacy)
        self.session_loads_optimizers = False
        self.changes = WeightChanges()
        self.before_review: Callable[[], None] = lambda: None
        self._after_load: Callable[[], None] = lambda: None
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
        self._saver = TaskSaver(self.checkpoints, self._strategy, runtime, self._capture_files)

    def call_after_load(self, callback: Callable[[], None]) -> None:
        """Call a function when the strategy has loaded its state, and so has partitioned the model."""
        self._after_load = callback

    def build_roots(self) -> StateRoots:
        """Return the objects that the session tracks and compares."""
        strategy = self._strategy
        task = strategy.task
        data = {"train_data": task.train_data, "eval_data": task.eval_data, "schedule": strategy.state.schedule}
        excluded = data | {f"extra_state[{name!r}]": value for name, value in task.extra_state.items()}
        if not self.is_tracked:
            roots = StateRoots(
                models={},
                is_sharded=strategy.is_sharded,
                is_opaque=True,
                is_tracked=False,
                read_state=strategy.comparable_state,
                describe_layout=lambda: json.dumps([strategy.config.synchronization.method, strategy.layout()]),
            )
            # With privacy, an attribute may hold activations, which must not leave this rank without noise.
            return roots if strategy.privacy else add_attributes(roots, strategy, excluded)
        return StateRoots(
            models={"model": strategy.model},
            objects={"loss": task.loss},
            get_optimizers=lambda: list_optimizers(strategy.optimizer),
            excluded=excluded,
            has_modes=False,
            omits_frozen=False,  # `capture` leaves them out, also if the model is not tracked.
            read_state=lambda: _omit(strategy.state_dict(), MODEL, OPTIMIZER),
        )

    def list_lost_buffers(self) -> list[str]:
        """Return the buffers that have changed since the warm-up in a way that only a tracked model can restore."""
        if self.is_tracked:
            return []
        changed = set(self._strategy.fingerprint().parameters) - set(self._fingerprint.parameters)
        return sorted({tensor.name for tensor in changed} - self._resizable)

    # The interface of a `SessionClient`

    @override
    def list_weights(self) -> Sequence[Tensor]:
        return self._strategy.replicated_tensors()

    @override
    def list_drifting_weights(self) -> Sequence[Tensor]:
        return self._strategy.rank_local_tensors()

    @override
    def list_untracked_optimizer_state(self) -> Mapping[str, Tensor]:
        optimizers = () if self.is_tracked else list_optimizers(self._strategy.optimizer)
        leaves = iterate_leaves([list(optimizer.state.values()) for optimizer in optimizers])
        return {name: value for name, value in leaves if isinstance(value, Tensor)}

    @override
    def capture(self) -> Capture:
        state = dict(self._strategy.state_dict())
        if self.is_tracked:
            del state[OPTIMIZER]
        if self._built:
            frozen = digest_each(self._strategy.frozen_tensors()[MODEL])
            state[MODEL] = _omit(state[MODEL], *(name for name in frozen if frozen[name] == self._built.get(name)))
        tensors = _to_plain({_STRATEGY: state, _RANK_LOCAL: self._strategy.rank_local_state()})
        loop = {_RESULTS: self._evaluations.results, _DUE_STEP: self._evaluations.due_step, **self._get_stream_state()}
        return Capture(position={}, state={**tensors, **loop, _RANK: self._strategy.group.rank})

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        strategy = self._strategy
        shared = state[_STRATEGY]
        self._evaluations.results = dict(state[_RESULTS])
        self._evaluations.due_step = state[_DUE_STEP]
        if isinstance(self._order, Stream):
            self._order.load_state_dict(state[_STREAM])
        if not strategy.is_sharded:
            shared = {**shared, MODEL: {**strategy.frozen_tensors()[MODEL], **shared[MODEL]}}
        strategy.load_state_dict(shared, state[_RANK_LOCAL], is_added=state[_RANK] != strategy.group.rank)
        self._after_load()

    @override
    def load_files(self, directory: Path) -> None:
        strategy = self._strategy
        frozen = {} if strategy.is_sharded else strategy.frozen_tensors()
        state = self._evaluations.load_from(self.checkpoints.read(directory, strategy.group, frozen))
        if isinstance(self._order, Stream):
            self._order.load_state_dict(read_tensors(state.pop(_STREAM)))
        if self.is_tracked and self.session_loads_optimizers:
            state = _omit(state, OPTIMIZER)
        if strategy.config.parallelism.stages > 1:
            # A pipeline might measure another partition this time, in which the state could not be compared.
            strategy.suggest_layout(_read_layout(directory))
        strategy.load_checkpoint_state(state)
        self._after_load()

    @override
    def prepare_review(self) -> None:
        self.before_review()

    @override
    def check_weights(self, review: WeightReview) -> None:
        self.changes.add(review.step, is_new=review.has_changed)
        if review.are_replicas_equal:
            return
        finding, group = review.finding, self._strategy.group
        if finding is not None and finding.ranks and group.rank not in finding.ranks:
            group.barrier()  # The suspects never join it, so the failure is reported as theirs.
        problem = finding.message if finding else f"the learning rates of the replicas differ after step {review.step}"
        raise DivergedError(
            f"{problem}. A task's checkpoint holds one replica, so it cannot continue. Look for code that changes "
            "the parameters or the optimizer on some ranks only"
        )

    @override
    def prepare_save(self, saver: CheckpointSaver, reason: SaveReason) -> bool:
        return self._saver.prepare(saver, reason)

    @override
    def save_checkpoint(self, saver: CheckpointSaver, request: SaveRequest) -> None:
        if not self._strategy.is_sharded:
            self.checkpoints.fingerprint = self._strategy.fingerprint()
        self._saver.save(saver, request)

    @override
    def repair_checkpoints(self) -> None:
        strategy = self._strategy
        if strategy.is_sharded:  # Only then does a shard have its frozen parameters.
            strategy.broadcast_initial_state(is_provisional=True)
        self.checkpoints.repair(strategy.checkpoint_state(), strategy.frozen_tensors())

    # Checkpoints

    def check_checkpoint(self) -> None:
        """Raise `TaskError` now if the state could not be saved later. Call this when the optimizer has its state."""
        self._files.record_frozen(self._strategy.checkpoint_state(), self._strategy.frozen_tensors())

    def _capture_files(self, source: TensorSource) -> dict[str, CheckpointFile]:
        """Return this rank's files of a checkpoint."""
        strategy = self._strategy
        group = strategy.group
        state = strategy.checkpoint_state()
        if group.is_rank_zero:
            state = {**state, **self._get_stream_state(), **self._evaluations.state_dict()}
        if not state:
            return {}
        shard = group.rank if strategy.is_sharded or strategy.has_rank_local_state else None
        files = self._files.capture(state, strategy.frozen_tensors(), shard=shard, source=source)
        return files | self._static_files if group.is_rank_zero else files

    def _get_stream_state(self) -> dict[str, Any]:
        return {_STREAM: self._order.state_dict()} if isinstance(self._order, Stream) else {}


def _read_layout(directory: Path) -> Mapping[str, Any]:
    """Return the layout that `describe_layout` has put into the record of a checkpoint, or an empty one."""
    record = read_record(directory, 0)
    if record is None or "[" not in record.layout:
        return {}
    (_, layout), _ = json.JSONDecoder().raw_decode(record.layout, record.layout.index("["))
    return dict(layout)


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
