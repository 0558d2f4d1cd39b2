"""`Strategy`: trains one rank's share of a model by combining a parallel plan, a synchronizer and a privacy mechanism.

The plan computes gradients, the synchronizer keeps the replicas in agreement, and the optional privacy mechanism clips
and adds noise. This class runs the step, and does the state handling that all combinations have in common. The
training loop uses only this class.

A *sync point* is the end of a step at which all ranks have a consistent state. Only there is training saved, evaluated,
reported or stopped, and recovery always resumes from one. With all-reduce every step ends in a sync point. Other
methods have them less often, and have no message in flight and no thread running there.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, NoReturn, final

import torch
from torch import Tensor, nn
from torch.distributed.tensor.experimental import implicit_replication

from disttrain_contract.checkpoint_files import SHARD_KEY_PREFIX
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import NONE, SAMPLE, WORKER, StrategyConfig
from disttrain_runtime.checkpoint.manifest import Fingerprint
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group, new_p2p_group
from disttrain_runtime.distributed.worker_groups import get_worker_groups
from disttrain_runtime.errors import TaskError
from disttrain_runtime.serialization.digests import digest_state
from disttrain_runtime.serialization.frozen import FrozenTensors, find_frozen_parameters
from disttrain_runtime.serialization.structure import restore_layouts
from disttrain_runtime.task.checkpoint.lazy import read_tensors
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.sampler import BatchSlice, SampleOrder
from disttrain_runtime.task.strategies.combined_optimizer import CombinedOptimizer, list_optimizers
from disttrain_runtime.task.strategies.extra_state import EXTRA_STATE, ExtraState
from disttrain_runtime.task.strategies.hook_check import refuse_coupling_hooks
from disttrain_runtime.task.strategies.optimizer_trial import Coupling, OptimizerTrial
from disttrain_runtime.task.strategies.optimizers import gather_whole_matrices, reapply_hyperparameters
from disttrain_runtime.task.strategies.parallel.dtensor import to_local
from disttrain_runtime.task.strategies.parallel.plan import DataParallelInfo, ParallelPlan, ShardedPlan
from disttrain_runtime.task.strategies.parallel.shard import ModelShard, all_reduce_gradients, unwrap_compiled
from disttrain_runtime.task.strategies.parallel.task_guards import explain_missing_values
from disttrain_runtime.task.strategies.precision import SCALER_KEY
from disttrain_runtime.task.strategies.privacy.mechanism import PrivacyMechanism, StepLimit
from disttrain_runtime.task.strategies.sync.local_sgd import LOCAL_PARAMS
from disttrain_runtime.task.strategies.sync.synchronizer import LossScope, StepInfo, SyncContext, Synchronizer
from disttrain_runtime.task.strategies.train_state import MODEL, OPTIMIZER, TrainState
from disttrain_runtime.torch_compat.optimizers import HAS_STEPPED
from disttrain_runtime.torch_compat.pytree import tree_map_only

__all__ = ["DataParallelInfo", "StepLimit", "Strategy"]


RANK_KEY_PREFIX = "rank_"
"""Prefix of the checkpoint keys, one per rank, that hold rank-local state."""
_STEPS = "steps"
"""An optional key of the shared state, with the number of finished steps."""
_MOMENTS, _SHARD, _LAYOUT, _SYNC_STATE = "moments", "shard", "layout", "shared"
"""Keys that `Strategy` adds to the synchronizer's rank-local state."""
_CLIP_EPSILON = 1e-6
"""The value that `torch.nn.utils.clip_grad_norm_` uses."""


@final
class Strategy:
    """Owns one rank's model and optimizer. Call `warm_up` and `join`, and then load a state or broadcast one.

    Attributes:
        plan: Places the model on ranks and computes gradients.
        sync: Keeps the replicas of the current shard in agreement.
        privacy: The differential privacy mechanism, if any.
        state: The current model shard, optimizer, schedule and loss scale.
        extra_state: The task's further objects that are saved and recovered.
        not_restored: The state that the load of this rank has not restored, as noun phrases.
        is_sharded: Whether each rank holds only a piece of the model.
    """

    def __init__(
        self, plan: ParallelPlan, synchronizer: type[Synchronizer], privacy: PrivacyMechanism | None = None
    ) -> None:
        """Compose a strategy. The synchronizer is given as a class because each shard needs its own instance."""
        self.plan = plan
        self.privacy = privacy
        self._synchronizer_class = synchronizer
        self.task = plan.task
        self.config = plan.config
        self.device = plan.device
        self.hooks = plan.hooks
        self.precision = plan.precision
        self.is_sharded = plan.shard.is_sharded
        self.not_restored: list[str] = []
        self.extra_state = ExtraState(plan.shard, plan.device)
        self._finished = 0
        self._overflowed = False
        self._coupling = Coupling.NONE
        self._has_checked_hooks = False
        self._state_names = list(unwrap_compiled(plan.model).state_dict())
        self._stashed_params: list[Tensor] = []
        """This replica's parameters while the model holds the global ones for an evaluation."""
        self._activate(self._make_synchronizer(plan.shard))
        for name, value in self.task.extra_state.items():
            self.extra_state.register(name, value)
        self._check_synchronizer()
        self.extra_state.follow_model()

    def _check_synchronizer(self) -> None:
        """Reject the parts of a task that the synchronization method cannot keep equal on all replicas."""
        if self.sync.owns_update and isinstance(self.optimizer, CombinedOptimizer):
            feature = "several optimizers"
        elif self.sync.has_local_steps and self.extra_state:
            feature = "extra_state, such as an average of the weights"
        elif self.sync.has_local_steps and self.state.metric_schedules:
            feature = "a schedule that is driven by a metric"
        else:
            return
        raise TaskError(
            f"Task: strategy.synchronization.method {self.config.synchronization.method} does not support {feature}, "
            "because the ranks do not all make the same update in every step. Use allReduce"
        )

    # ----- Properties -----

    @property
    def model(self) -> nn.Module:
        """The module that is trained."""
        return self.state.shard.model

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The optimizer of this rank."""
        return self.state.optimizer

    @property
    def group(self) -> Group:
        """The process group."""
        return self.plan.group

    @property
    def dp_info(self) -> DataParallelInfo:
        """This rank's position on the data-parallel axis."""
        return self.plan.dp_info

    @property
    def microbatches(self) -> int:
        """The number of microbatches into which this rank's batch is split."""
        return self.plan.num_microbatches

    @property
    def reports_loss(self) -> bool:
        """Whether the training loss may leave this rank. No noise covers it, so with privacy it may not."""
        return self.privacy is None

    @property
    def learning_rate(self) -> float | None:
        """The learning rate of the first parameter group in the next step, if the optimizer has one."""
        rate = self.optimizer.param_groups[0].get("lr")
        return None if rate is None else float(rate)

    @property
    def has_rank_local_state(self) -> bool:
        """Whether `rank_local_state` returns anything. It is equal on all ranks."""
        return self.sync.has_rank_local_state or not self.sync.shares_optimizer_state

    def _describe_rank_local_state(self) -> str:
        """Return a noun phrase for `rank_local_state`, or an empty string if there is none."""
        if not self.sync.shares_optimizer_state:
            return "a replica's own optimizer state and unsynchronized progress"
        return "a rank's own compression state, such as its error feedback" if self.has_rank_local_state else ""

    # ----- Lifecycle -----

    def warm_up_batch_size(self, batch_size: int) -> int:
        """Return how many samples `warm_up` needs, given the global batch size."""
        return self.plan.warm_up_batch_size(batch_size)

    def warm_up(self, batch: Batch) -> None:
        """Do the one-time work of the first step without training. Call it once, inside `single_rank_group()`."""
        with self.plan.preserve_buffers():
            (self.privacy or self.plan).warm_up(batch)
        self.sync.discard()
        self.optimizer.zero_grad(set_to_none=True)
        if self.is_sharded or self.sync.owns_update:
            self._try_optimizer()

    def _try_optimizer(self) -> None:
        """Find out how the optimizer may be divided, and refuse one that would get plain parts of what it couples."""
        is_served = self.sync.owns_update
        device = torch.device("cpu") if is_served else self.device
        self._coupling = coupling = OptimizerTrial(self.task, device).find_coupling()
        parallelism = self.config.parallelism
        cause = "needs whole matrices" if coupling is Coupling.ELEMENTS else "couples the model's parameters"
        if coupling is Coupling.UNKNOWN:
            cause = "cannot be tried on a part of the model"
        if coupling >= Coupling.PARAMETERS and parallelism.stages > 1:
            self._refuse_optimizer(f"{cause}, but a pipeline stage has only some of them", "parallelism.pipeline")
        if coupling and is_served and (parallelism.tensor > 1 or parallelism.shard != NONE):
            self._refuse_optimizer(
                f"{cause}, but with parallelism.tensor or shard a parameter server holds only slices",
                "synchronization.method",
            )

    def _try_optimizer_on_shards(self) -> None:
        """Refuse an optimizer that is not element-wise, unless it is right on DTensors. Collective."""
        parallelism = self.config.parallelism
        if not self._coupling or (parallelism.tensor == 1 and parallelism.shard == NONE):
            return
        problem = OptimizerTrial(self.task, self.device).find_shard_problem()
        if self.group.all_reduce_max([problem is not None])[0]:
            self._refuse_optimizer(
                f"would get shards of the parameters, and {problem or 'it goes wrong on another rank'}",
                "parallelism.tensor and shard",
            )

    def _refuse_optimizer(self, cause: str, setting: str) -> NoReturn:
        names = " or ".join(type(each).__name__ for each in list_optimizers(self.optimizer))
        raise TaskError(
            f"Task: {names} {cause}. Use an element-wise optimizer such as SGD or AdamW, with strategy.maxGradNorm "
            f"if it must clip the gradients, or remove strategy.{setting}"
        )

    def join(self, group: Group) -> None:
        """Attach to the only process group in which this process trains. Collective."""
        self.plan.join(group)
        if self.is_sharded or self.sync.owns_update:
            self._coupling = Coupling(group.all_reduce_max([self._coupling])[0])
        self._channel = new_p2p_group() if self._synchronizer_class.uses_channel else None
        self._worker_groups = get_worker_groups(group, self.num_shards) if self.sync.reduces_inside_worker else None
        if self.privacy is not None:
            self.privacy.join(group)
        if not self.is_sharded:
            self.plan.shard.join_worker(self._worker_groups)
            self.sync.channel = self._channel
            self.sync.needs_whole_model = self._coupling >= Coupling.PARAMETERS
            self.sync.join(group)

    def broadcast_initial_state(self, *, is_provisional: bool = False) -> None:
        """Start all ranks from rank zero's initial weights. Collective.

        Args:
            is_provisional: Whether training may not start from here, so that a later call needs these weights again.
        """
        if isinstance(self.plan, ShardedPlan):
            shard = self.plan.apply()
            self.plan.materializer.load_initial_values(self.group, keeps_built_values=is_provisional)
            self._join_shard(shard)
        else:
            self.group.broadcast_tensors(t for t in self.task.model.state_dict().values() if isinstance(t, Tensor))
        self.extra_state.reset(self.group)
        with torch.no_grad():
            self.sync.reset()

    def begin(self, config: WorkerConfig, step: int) -> StepLimit | None:
        """Prepare to train, once the state of this step is loaded. Collective.

        Returns:
            The step at which training must end, if that is before the task's last step.
        """
        self._finished = step
        self.plan.verify()
        return (
            None if self.privacy is None else self.privacy.begin(config, step, has_extra_state=bool(self.extra_state))
        )

    def reapply_hyperparameters(self, finished: int, earlier: Mapping[str, str]) -> bool:
        """Apply the task's current arguments to a restored state, given the `hyperparameters` of its run.

        Returns:
            Whether any setting of the optimizer or of the schedule had changed.
        """
        parameters = list(self.model.parameters())
        return reapply_hyperparameters(self.task, parameters, self.optimizer, self.state.schedule, finished, earlier)

    def _make_synchronizer(self, shard: ModelShard) -> Synchronizer:
        is_reduced = self.plan.reduces_gradients
        if _privacy_unit(self.config) == SAMPLE:
            is_reduced = self._synchronizer_class.overlaps_with_backward  # See `PrivacyMechanism.forward_backward`.
        private = self.privacy if _privacy_unit(self.config) == WORKER else None
        state = TrainState(self.task, shard, self.precision)
        ctx = SyncContext(
            self.config,
            shard,
            lambda: state.optimizer_state_dict()["state"],
            self.task,
            state,
            self.hooks,
            gradients_are_reduced=is_reduced,
            average_deltas=None if private is None else private.average_deltas,
        )
        return self._synchronizer_class(ctx)

    def _partition_for_load(self) -> None:
        """Partition the model without giving it values. Collective."""
        assert isinstance(self.plan, ShardedPlan)
        self.plan.materializer.discard_built_values()
        self._join_shard(self.plan.apply())

    def _join_shard(self, shard: ModelShard) -> None:
        assert isinstance(self.plan, ShardedPlan)
        shard.join_worker(self._worker_groups)
        self._try_optimizer_on_shards()
        sync = self._make_synchronizer(shard)
        sync.channel = self._channel
        sync.join(self.group)
        self._activate(sync)
        self.plan.release_memory()

    def _activate(self, sync: Synchronizer) -> None:
        """Train with this synchronizer and its shard from now on."""
        self.sync = sync
        self.state = sync.state
        if (hook := sync.grad_hook()) is not None:
            self.plan.set_grad_hook(hook)
        if self.privacy is not None:
            self.privacy.attach(self.plan, sync)

    # ----- Training -----

    def rng_seed(self, seed: int) -> int:
        """Return the seed for dropout and data augmentation, given the job's seed."""
        return seed if self.privacy is None else self.privacy.rng_seed(seed)

    def select_samples(self, order: SampleOrder, step: int) -> BatchSlice:
        """Return the samples that this rank trains on in a step."""
        if self.privacy is not None:
            return self.privacy.select_samples(order, step)
        info = self.dp_info
        return order.batch_slice(step, info.dp_rank, info.dp_size)

    def is_sync_step(self, finished: int) -> bool:
        """Return whether there is a sync point after this many steps. There always is one after the last step."""
        return self.sync.is_sync_step(finished)

    def is_interval_due(self, every: int, finished: int) -> bool:
        """Return whether a multiple of `every` steps was reached since the previous sync point."""
        previous = next((step for step in range(finished - 1, 0, -1) if self.is_sync_step(step)), 0)
        return finished // every > previous // every

    def step(self, batch: Batch) -> Tensor:
        """Train on this rank's slice of a global batch, and return its mean loss, detached. Collective."""
        index = batch.share.step
        privacy = self.privacy
        if privacy is not None:
            privacy.before_step(index)
        if self._stashed_params:
            self._set_params(self._stashed_params)
            self._stashed_params = []
        with torch.no_grad():
            self.sync.before_forward(index)
        self.optimizer.zero_grad(set_to_none=True)
        if privacy is not None and _privacy_unit(self.config) == SAMPLE:
            # The number of sampled records is secret, so all replicas get the same weight.
            step = StepInfo(index + 1, loss_terms=1, global_loss_terms=self.state.shard.num_replicas)
            loss = privacy.forward_backward(batch)
        else:
            step, total = self._count_loss_terms(batch)
            # A part of a stream that has ended repeats one sample, which would take over the running statistics.
            is_padding = not batch.share.num_samples and self.task.is_streaming
            with (
                self.plan.preserve_buffers() if is_padding else nullcontext(),
                explain_missing_values() if self.is_sharded else nullcontext(),
            ):
                loss = self.plan.forward_backward(batch, total)
        self._reduce_inside_worker()
        self.sync.reduce_gradients(step)
        self.plan.finish_reduction()
        self.hooks.after_backward(batch, loss)
        self.update(step)
        return loss

    def _reduce_inside_worker(self) -> None:
        """Sum the gradients over the ranks of this replica that hold the same shard. Collective within the worker."""
        shard = self.state.shard
        if shard.worker_groups is None:
            return
        if name := next((n for n, p in shard.trainable.items() if p.grad is not None and p.grad.is_sparse), None):
            raise TaskError(
                f"Task: the gradient of {name!r} is sparse, but with {self.config.synchronization.method} the ranks of "
                "a worker sum only dense gradients. Create the embedding with sparse=False, or set processesPerWorker "
                "to 1"
            )
        all_reduce_gradients(shard.trainable.values(), shard.worker_groups.inside)

    @torch.no_grad()
    def update(self, step: StepInfo) -> None:
        """Apply the gradients and, at a sync point, synchronize and commit. Collective."""
        self._prepare_gradients()
        self.sync.before_optimizer_step(step, overflowed=self._overflowed)
        self._finished = step.finished
        self._step_optimizer()
        if self.sync.has_local_steps:
            self.sync.after_update(step)
            if self.sync.is_sync_step(step.finished):
                self.hooks.enter(Phase.EXCHANGING)
                self.sync.synchronize(step)
                self.sync.commit()
        elif self._overflowed:
            self.sync.discard()
        else:
            self.sync.commit()

    def _count_loss_terms(self, batch: Batch) -> tuple[StepInfo, float]:
        """Describe the step, and return the divisor of the summed loss under the synchronizer's `LossScope`."""
        share = batch.share
        num_replicas = self.state.shard.num_replicas
        if self.sync.loss_scope is LossScope.REPLICA:
            loss_terms, samples = self.plan.count_replica_batch(batch)
            global_terms = share.global_batch_size if batch.weights is None else None
            relative_size = samples * num_replicas / share.global_batch_size
            return StepInfo(share.step + 1, loss_terms, global_terms, relative_size), loss_terms
        total = self.plan.count_global_loss_terms(batch)
        return StepInfo(
            share.step + 1
        ), total / num_replicas if self.sync.loss_scope is LossScope.GLOBAL_MEAN else total

    @property
    def _uses_grad_scaler(self) -> bool:
        """Whether torch's own unscaling and clipping apply. They need all gradients on the rank that updates."""
        return not (self.is_sharded or self.sync.owns_update)

    def _prepare_gradients(self) -> None:
        """Unscale and clip the gradients where that takes communication. Collective within the replica."""
        self._overflowed = False
        is_scaled = self.config.precision == "fp16"
        max_norm = None if self.sync.owns_update else self.config.max_grad_norm
        if self._uses_grad_scaler or not (is_scaled or max_norm is not None):
            return
        self.hooks.enter(Phase.BACKWARD)
        shard = self.state.shard
        gradients = {name: to_local(p.grad) for name, p in shard.trainable.items() if p.grad is not None}
        if is_scaled:
            self._overflowed = shard.any_in_replica(not self.precision.unscale_gradients(gradients.values()))
        if max_norm is not None and not self._overflowed:
            factor = (max_norm / (shard.global_sq_norm(gradients).sqrt() + _CLIP_EPSILON)).clamp(max=1.0)
            for gradient in gradients.values():
                gradient.mul_(factor.to(gradient.dtype))

    def _step_optimizer(self) -> None:
        """Advance the optimizer, the loss scale and the schedule. Only Muon on sharded matrices communicates."""
        gathers = self.state.needs_whole_matrices
        self.hooks.enter(Phase.BACKWARD if gathers else Phase.UPDATING)  # A rank may wait for others in the former.
        if self._uses_grad_scaler:
            params = self.model.parameters()
            self._overflowed = not self.precision.step_optimizer(self.optimizer, self.config.max_grad_norm, params)
        else:
            if self.sync.owns_update:
                self.optimizer.zero_grad(set_to_none=True)
                # A real step would run the task's optimizer hooks a second time. The flag keeps the schedule from
                # warning that no step was taken.
                vars(self.optimizer)[HAS_STEPPED] = True
            elif not self._overflowed:
                # The foreach kernels get DTensors and plain tensors in one list.
                with (
                    implicit_replication(),
                    self.plan.watch_task_code(),
                    gather_whole_matrices() if gathers else nullcontext(),
                    self._check_hooks_once(),
                ):
                    self.optimizer.step()
            self.precision.update_scale(self._overflowed)
        with self.plan.watch_task_code():
            for schedule in self.state.step_schedules:
                schedule.step()
            self.hooks.after_update(self._finished)

    def _check_hooks_once(self) -> AbstractContextManager[None]:
        """Return a context for an update, which checks the optimizer's hooks in a pipeline's first one."""
        if self._has_checked_hooks or self.config.parallelism.stages == 1:
            return nullcontext()
        self._has_checked_hooks = True
        return refuse_coupling_hooks(self.optimizer, "a pipeline stage", "remove strategy.parallelism.pipeline")

    # ----- Evaluation and monitoring -----

    def autocast(self) -> AbstractContextManager[Any]:
        """Return the mixed-precision context that training uses for forward passes."""
        return self.precision.autocast()

    def evaluation_model(self) -> nn.Module:
        """Return the model to evaluate, which is the same on all replicas. Collective. Call it at a sync point."""
        if self.sync.replicas_drift and self.sync.global_params is not None and not self._stashed_params:
            self._stashed_params = [param.detach().clone() for param in self.state.shard.params.values()]
            self._set_params(self.sync.global_params.values())
        return self.plan.evaluation_model()

    @torch.no_grad()
    def _set_params(self, values: Iterable[Tensor]) -> None:
        self.state.shard.reshard()
        for param, value in zip(self.state.shard.params.values(), values, strict=True):
            param.copy_(value)

    def metrics(self) -> Mapping[str, float]:
        """Return the strategy's own metrics, which are equal on all ranks. Collective. Call it at a sync point."""
        return self.sync.metrics() if self.privacy is None else self.privacy.metrics(self._finished)

    def replicated_tensors(self) -> Sequence[Tensor]:
        """Return the parameters that must be bitwise identical on the replicas of this shard at a sync point."""
        if self.sync.global_params is not None:
            return list(self.sync.global_params.values())
        return list(self.state.shard.params.values()) if self.is_sharded else list(self.model.parameters())

    def rank_local_tensors(self) -> Sequence[Tensor]:
        """Return the parameters that differ between the replicas, but must be finite at a sync point."""
        return (self._stashed_params or list(self.state.shard.params.values())) if self.sync.replicas_drift else ()

    # ----- State in memory -----

    @property
    def num_shards(self) -> int:
        """The number of ranks that hold one copy of the model."""
        return self.plan.num_shards if isinstance(self.plan, ShardedPlan) else 1

    def layout(self) -> Mapping[str, Any]:
        """Return how the model is divided, as JSON-compatible values."""
        return self.state.shard.layout

    def suggest_layout(self, layout: Mapping[str, Any]) -> None:
        """Make the next load divide the model like the run that saved it, if the job's settings allow that."""
        if isinstance(self.plan, ShardedPlan) and layout:
            self.plan.suggest_layout(layout)

    def state_dict(self) -> dict[str, Any]:
        """Return the state that the replicas of this shard share. Call it at a sync point.

        The tensors are not copies. Without sharding, each top-level key becomes a file in a checkpoint.
        """
        state = self.state.state_dict(self.sync.global_params) | self.extra_state.state_dict()
        if not self.sync.shares_optimizer_state:
            state.pop(SCALER_KEY, None)
            state |= {OPTIMIZER: {**state[OPTIMIZER], "state": {}}, _STEPS: self._finished}
        state |= {**self.sync.per_param_state(), **self.sync.state_dict()}
        state |= {_LAYOUT: self.layout()} if self.is_sharded else {}
        return state if self.privacy is None else {**state, **self.privacy.state_dict()}

    def rank_local_state(self) -> Mapping[str, Any]:
        """Return the state that only this rank has. Call it at a sync point. The tensors are not copies."""
        shard = self.state.shard
        if not self.has_rank_local_state or shard.is_placeholder:
            return {}
        state = dict(self.sync.rank_local_state_dict())
        if self._stashed_params and LOCAL_PARAMS in state:
            state[LOCAL_PARAMS] = dict(zip(shard.params, self._stashed_params, strict=True))
        if not self.sync.shares_optimizer_state:
            state |= {_MOMENTS: self.state.optimizer_state_dict()["state"], **self.precision.state_dict()}
        if self.is_sharded:
            state[_SHARD] = shard.identity
        return state

    def comparable_state(self) -> dict[str, Any]:
        """Return `state_dict` with only the parameters under "model", because buffers may differ between ranks."""
        state = self.state_dict()
        model = unwrap_compiled(self.model)
        parameters = dict(model.named_parameters(remove_duplicate=False))
        # Training does not read the statistics of a normalization layer, and the result has rank zero's.
        norms = {name for name, module in model.named_modules() if hasattr(module, "track_running_stats")}
        entries = state[MODEL].items()
        buffers = {n: t for n, t in entries if n not in parameters and n.rpartition(".")[0] not in norms}
        return {**state, MODEL: {name: value for name, value in entries if name in parameters}, "buffers": buffers}

    def has_unequal_extra_state(self) -> bool:
        """Return whether the extra state of the task or of the model differs between replicas. Collective."""
        state = self.comparable_state()
        digests = digest_state({key: state.get(key, {}) for key in ("buffers", EXTRA_STATE)})
        rows = self.group.all_gather_int(zlib.crc32(repr(sorted(digests.items())).encode()))
        return any(row != rows[rank % self.num_shards] for rank, row in enumerate(rows))

    @torch.no_grad()
    def load_state_dict(
        self, state: Mapping[str, Any], rank_local: Mapping[str, Any], *, is_added: bool = False
    ) -> None:
        """Load the state of another process, and copy its tensors. Call this before the first step. Collective.

        Args:
            state: The `state_dict` of this shard. Without its optimizer, this rank's optimizer stays as it is.
            rank_local: The `rank_local_state` of the same process.
            is_added: Whether the group has grown, and another rank continues that process. This one then takes only
                its optimizer state, because unsynchronized progress and residuals would count twice.
        """
        if is_added:
            rank_local = {key: value for key, value in rank_local.items() if key in (_MOMENTS, SCALER_KEY, _SHARD)}
        copied = (MODEL, OPTIMIZER, _MOMENTS) if self.is_sharded else (MODEL,)
        state, rank_local = (
            {k: v if k in copied else tree_map_only(Tensor, torch.clone, restore_layouts(v)) for k, v in part.items()}
            for part in (state, rank_local)
        )
        if isinstance(self.plan, ShardedPlan):
            self.plan.adopt_layout(state[_LAYOUT])
            self._partition_for_load()
        usable = self._select_for_shard([rank_local], self.state.shard) if rank_local else []
        self._load_shared_state(state)
        self._load_rank_local_state(usable, 0, 1)
        self._finish_load(state, has_rank_local=bool(usable) and not is_added)

    def _finish_load(self, state: Mapping[str, Any], *, has_rank_local: bool) -> None:
        if not has_rank_local and (lost := self._describe_rank_local_state()):
            self.not_restored.append(lost)
        if self.privacy is not None:
            self.privacy.load_state_dict(state)

    # ----- Checkpoints -----

    def fingerprint(self) -> Fingerprint:
        """Return the fields that a checkpoint must match to be loaded."""
        fingerprint = self.state.fingerprint()
        method = self.config.synchronization.method
        if _privacy_unit(self.config) == WORKER:
            method = f"private {method}"
        elif self.sync.shares_optimizer_state:
            return fingerprint
        # The checkpoint of another method would lack this method's state.
        return replace(fingerprint, optimizer=f"{fingerprint.optimizer} in {method}")

    def frozen_tensors(self) -> FrozenTensors:
        """Return this rank's parameters that are not trained, by their key and path in `checkpoint_state`."""
        key, prefix = (self._shard_key, f"{MODEL}.") if self.is_sharded else (MODEL, "")
        return {key: find_frozen_parameters(unwrap_compiled(self.model), prefix)}

    def checkpoint_state(self) -> Mapping[str, Any]:
        """Return this rank's contribution to a checkpoint of this sync point. No two ranks use the same key."""
        shared = self.state_dict()
        state: dict[str, Any] = {}
        if self.group.rank < self.num_shards:
            state = {self._shard_key: self._to_checkpoint(shared)} if self.is_sharded else dict(shared)
        # The ranks of a worker that form one replica have equal state.
        if self.has_rank_local_state and self.state.shard.is_first_holder:
            entry = dict(self.rank_local_state())
            # The synchronizer's shared state has shapes that depend on the layout, so it cannot be resharded.
            if self.is_sharded:
                entry |= {_SYNC_STATE: {key: shared[key] for key in self.sync.state_dict()}, _LAYOUT: self.layout()}
            state[f"{RANK_KEY_PREFIX}{self.group.rank}"] = entry
        return state

    def load_checkpoint_state(self, checkpoint: Mapping[str, Any]) -> None:
        """Load the merged `checkpoint_state` of all ranks of a group, whose layout may have differed. Collective.

        Its tensors may be `LazyTensor` objects, of which this rank reads only its own part.
        """
        ranks = sorted(int(key.removeprefix(RANK_KEY_PREFIX)) for key in checkpoint if key.startswith(RANK_KEY_PREFIX))
        rank_local = [checkpoint[f"{RANK_KEY_PREFIX}{rank}"] for rank in ranks]
        state = {key: value for key, value in checkpoint.items() if not key.startswith(RANK_KEY_PREFIX)}
        if isinstance(self.plan, ShardedPlan):
            if rank_local and _LAYOUT in rank_local[0]:
                # Rank-local state fits only its own shard, and a pipeline might measure another partition this time.
                self.plan.suggest_layout(rank_local[0][_LAYOUT])
            self._partition_for_load()
            # The synchronizer's shared state is only usable if it was saved for this very shard.
            state = {key: value for key, value in state.items() if key not in self.sync.state_dict()}
            state |= self.extra_state.select_registered(state)
            state = self.state.from_checkpoint(state, self.sync.per_param_state())
        shard = self.state.shard
        state, rank_local = read_tensors([state, self._select_for_shard(rank_local, shard)])
        if self.is_sharded:
            for entry in rank_local[:1]:
                state |= entry[_SYNC_STATE]
        self._load_shared_state(state, copy=False)
        self._load_rank_local_state(rank_local, shard.replica_index, shard.num_replicas)
        self._finish_load(state, has_rank_local=len(rank_local) == shard.num_replicas)

    @property
    def _shard_key(self) -> str:
        return f"{SHARD_KEY_PREFIX}{self.group.rank}"

    def _to_checkpoint(self, shared: Mapping[str, Any]) -> dict[str, Any]:
        excluded = {*self.sync.state_dict(), _LAYOUT}
        state = {key: value for key, value in shared.items() if key not in excluded}
        if not self.state.shard.saves_unsharded_tensors:
            state.pop(EXTRA_STATE, None)
        return self.state.to_checkpoint(state, self.sync.per_param_state())

    # ----- Loading -----

    @torch.no_grad()
    def _load_shared_state(self, state: Mapping[str, Any], *, copy: bool = True) -> None:
        if not self.sync.shares_optimizer_state:
            moments = self.state.optimizer_state_dict()["state"]
            state = {**state, OPTIMIZER: {**state[OPTIMIZER], "state": moments}}
        self._finished = state.get(_STEPS, 0)
        self.state.load_state_dict(state, copy=copy)
        if missing := self.extra_state.load_state_dict(state):
            self.not_restored.append(f"extra state that the checkpoint lacks ({', '.join(missing)})")
        for key, tensors in self.sync.per_param_state().items():
            if key in state:
                for name, tensor in tensors.items():
                    tensor.copy_(state[key][name])
        self.sync.load_state_dict(state)
        self.sync.reset()

    @torch.no_grad()
    def _load_rank_local_state(self, states: Sequence[Mapping[str, Any]], replica: int, num_replicas: int) -> None:
        if states and not self.sync.shares_optimizer_state:
            # After a resize, another replica's moments are estimates over the same data, and better than none.
            state = states[replica % len(states)]
            groups = self.optimizer.state_dict()["param_groups"]
            self.state.load_optimizer_state({"state": state.get(_MOMENTS, {}), "param_groups": groups})
            self.precision.load_state_dict(state)
        self.sync.load_rank_local_state_dict(states, replica, num_replicas)

    @staticmethod
    def _select_for_shard(states: Sequence[Mapping[str, Any]], shard: ModelShard) -> list[Mapping[str, Any]]:
        """Return the rank-local states that were saved for the same shard under the same layout."""
        return [state for state in states if state.get(_SHARD) == shard.identity]


def _privacy_unit(config: StrategyConfig) -> str | None:
    return None if config.privacy is None else config.privacy.unit
