"""`Synchronizer`: the interface of a method that keeps the replicas of a model in agreement.

A synchronizer sees the model only as a `ModelShard` and communicates over the shard's replica group, so the same code
runs under every parallel plan. `Strategy` calls its hooks in this order in every step:

    before_forward -> (forward, backward) -> reduce_gradients -> before_optimizer_step -> (optimizer) -> commit

That is all a method needs if it keeps the replicas identical in every step, as all-reduce does. A method that lets
them differ sets `has_local_steps`, and its steps end differently:

    (optimizer) -> after_update -> at sync points only: synchronize -> commit

Such a method needs no recovery code. Snapshots and checkpoints are taken at sync points only, so between them the
hooks may change the model and the optimizer freely. `LocalSynchronizer` is the usual base class for these methods.

The hooks that may change parameters run under `torch.no_grad()`, so they can write to `shard.params` in place. These
are all of the above except `reduce_gradients`, and also `reset` and the `load_` hooks.

To add a method, subclass one of the two and add a line to `disttrain_contract.strategy.METHODS`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, ClassVar

from torch import Tensor
from torch.distributed import ProcessGroup

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies.hooks import StrategyHooks
from disttrain_runtime.task.strategies.parallel.plan import GradHook
from disttrain_runtime.task.strategies.parallel.shard import ModelShard
from disttrain_runtime.task.strategies.train_state import TrainState

DeltaAverager = Callable[[int, Mapping[str, Tensor], Mapping[str, Tensor]], list[Tensor]]
"""Maps the number of finished steps and the global and local parameters to the mean of `global - local`."""


class LossScope(Enum):
    """How a replica's gradients are scaled when `reduce_gradients` is called."""

    GLOBAL_SUM = auto()
    """Their sum over the replicas is the gradient of the global batch's mean loss."""
    GLOBAL_MEAN = auto()
    """Their mean over the replicas is the gradient of the global batch's mean loss."""
    REPLICA = auto()
    """They are the gradient of the mean loss over this replica's samples."""


class NoisePlacement(Enum):
    """Where DP-SGD adds its noise under a synchronization method."""

    ONCE = auto()
    """The first replica adds all of it to its own gradients, so that the sum over the replicas has it once."""
    PER_REPLICA = auto()
    """Each replica adds all of it, because replicas update their models independently."""


@dataclass(frozen=True, slots=True)
class StepInfo:
    """The step that is being trained. It is identical on all ranks of a replica.

    The sample counts are provided under `LossScope.REPLICA` only.

    Attributes:
        finished: The number of steps that are complete once this one is.
        loss_terms: The number of terms in this replica's mean loss: samples, or the sum of `Task.weight`.
        global_loss_terms: The same for all replicas together, or None if it takes a collective to find out.
        relative_batch_size: This replica's number of samples divided by the mean over the replicas.
    """

    finished: int
    loss_terms: float = 0.0
    global_loss_terms: float | None = None
    relative_batch_size: float = 1.0


@dataclass(frozen=True, slots=True)
class SyncContext:
    """The arguments of every synchronizer.

    Attributes:
        config: The job's strategy.
        shard: This rank's piece of the model.
        read_optimizer_state: Returns the live optimizer state of each parameter.
        task: The task to train, or None for a script.
        state: The task's optimizer, schedule and loss scale on this rank, or None for a script.
        hooks: Receives the phases of each step.
        gradients_are_reduced: Whether the gradients are already summed over the replicas after the backward pass.
        average_deltas: The clipped and noisy average of DP-FedAvg, if the job asks for worker-level privacy.
    """

    config: StrategyConfig
    shard: ModelShard
    read_optimizer_state: Callable[[], Mapping[Any, Any]]
    task: Task | None = None
    state: TrainState | None = None
    hooks: StrategyHooks = field(default_factory=StrategyHooks)
    gradients_are_reduced: bool = False
    average_deltas: DeltaAverager | None = None


class Synchronizer:
    """Base class of the synchronization methods. Every hook has a default that does nothing.

    One instance serves one `ModelShard`. It joins one group, and any state is loaded before its first step. The
    constructor must not communicate.

    Attributes:
        loss_scope: How the gradients are scaled.
        overlaps_with_backward: Whether the method is a plain sum of gradients, which DDP or FSDP may compute during
            the backward pass.
        has_local_steps: Whether replicas may differ between sync points.
        reduces_inside_worker: Whether a worker that holds several copies of the model is one replica. `Strategy` then
            sums its gradients in each step, and sets the groups of the shard before `join`.
        owns_update: Whether the method updates the parameters itself. `Strategy` then neither clips nor applies the
            gradients, but still advances the schedule and the loss scale.
        exchanges_between_steps: Whether parameters from other replicas arrive between sync points.
        uses_channel: Whether the method sends messages from background threads, and so needs `channel`.
        channel: A gloo group of all ranks for this method alone. `Strategy` sets it before `join`.
        needs_whole_model: Whether a method that owns the update must give one optimizer all parameters, because it
            couples them. `Strategy` sets it before `join`.
        noise_placement: Where DP-SGD adds noise, or None if the method does not support it.
        shares_optimizer_state: Whether the optimizer state and the loss scale are identical on all replicas at a sync
            point. If not, `Strategy` saves them per rank.
        has_rank_local_state: Whether `rank_local_state_dict` returns anything. It must be equal on all ranks.
        replicas_drift: Whether a replica's parameters may differ from `global_params` at a sync point.
        is_asynchronous: Whether the result depends on when messages arrive.
        global_params: The parameters that all replicas agree on, keyed like `shard.params`, if the method stores them
            apart from the model. They take the model's place in checkpoints and evaluations.
    """

    loss_scope: ClassVar[LossScope] = LossScope.GLOBAL_SUM
    overlaps_with_backward: ClassVar[bool] = False
    has_local_steps: ClassVar[bool] = False
    reduces_inside_worker: ClassVar[bool] = False
    owns_update: ClassVar[bool] = False
    exchanges_between_steps: ClassVar[bool] = False
    uses_channel: ClassVar[bool] = False
    noise_placement: ClassVar[NoisePlacement | None] = None

    channel: ProcessGroup | None = None
    needs_whole_model = False
    shares_optimizer_state = True
    has_rank_local_state = False
    replicas_drift = False
    is_asynchronous = False
    global_params: dict[str, Tensor] | None = None

    def __init__(self, ctx: SyncContext) -> None:
        self.ctx = ctx
        self.config = ctx.config
        self.hooks = ctx.hooks
        self.shard = ctx.shard

    @property
    def task(self) -> Task:
        """The task. A method for scripts must not need it."""
        assert self.ctx.task is not None
        return self.ctx.task

    @property
    def state(self) -> TrainState:
        """The task's optimizer, schedule and loss scale. A method for scripts must not need them."""
        assert self.ctx.state is not None
        return self.ctx.state

    @property
    def total_steps(self) -> float:
        """The number of steps to train. It is infinite for a script, which may end at any step."""
        return math.inf if self.ctx.task is None else self.ctx.task.total_steps

    @property
    def group(self) -> Group:
        """All ranks of the job."""
        return self.shard.group

    def join(self, group: Group) -> None:
        """Prepare to communicate in the process group. Collective. Must not create process groups."""

    def grad_hook(self) -> GradHook | None:
        """Return a replacement for DDP's all-reduce, if `overlaps_with_backward` is set and one is needed."""
        return None

    def is_sync_step(self, finished: int) -> bool:
        """Return whether there is a sync point after this many steps.

        The answer must be the same on all ranks, and true after the last step. It may be false only with
        `has_local_steps`.
        """
        return True

    def before_forward(self, step: int) -> None:
        """Prepare the parameters for the step with this zero-based index."""

    def reduce_gradients(self, step: StepInfo) -> None:
        """Exchange the gradients, which are still multiplied by the loss scale."""

    def before_optimizer_step(self, step: StepInfo, *, overflowed: bool) -> None:
        """Act immediately before the optimizer step.

        Args:
            step: The current step.
            overflowed: Whether this replica's fp16 gradients overflowed. It is provided with `owns_update` only, and
                the gradients are then unscaled and not clipped.
        """

    def after_update(self, step: StepInfo) -> None:
        """Exchange data after the optimizer step. Called in every step, with `has_local_steps` only."""

    def synchronize(self, step: StepInfo) -> None:
        """Make the shared state identical on all replicas. Collective. Called at sync points, with `has_local_steps`.

        When it returns, no thread and no pending message may change the state, because it may be copied next.
        """

    def commit(self) -> None:
        """Make everything since the previous sync point final. Must not communicate."""

    def discard(self) -> None:
        """Drop the changes that `commit` would keep, after the warm-up or, without `has_local_steps`, an overflow."""

    def reset(self) -> None:
        """Start from the model and optimizer as they are now, which is the same on all replicas.

        This is called before the first step, when they have their initial or loaded values.
        """

    def state_dict(self) -> Mapping[str, Any]:
        """Return the method's state that is identical across the replica group at a sync point.

        For a sharded model it is checkpointed together with the rank-local state, so set `has_rank_local_state`.
        """
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the entries of `state_dict` from a larger state, in which they may be missing."""

    def per_param_state(self) -> Mapping[str, Mapping[str, Tensor]]:
        """Return shared state that has the shapes of `shard.params`, by checkpoint key and parameter name.

        `Strategy` saves it, loads it in place, and reshards it like the parameters when the layout changes.
        """
        return {}

    def rank_local_state_dict(self) -> Mapping[str, Any]:
        """Return the state that only this rank has. Tensors need not be copies."""
        return {}

    def load_rank_local_state_dict(
        self, states: Sequence[Mapping[str, Any]], replica_index: int, num_replicas: int
    ) -> None:
        """Load the rank-local state.

        Args:
            states: The result of `rank_local_state_dict` for this shard in each replica. It is empty if nothing usable
                was saved, and its length differs from `num_replicas` after a resize.
            replica_index: The entry that belongs to this rank if the lengths are equal.
            num_replicas: The current number of replicas.
        """

    def metrics(self) -> Mapping[str, float]:
        """Return the method's own metrics, which must be equal on all ranks. Collective. Called at sync points."""
        return {}
