"""`DDPStrategy`: applies compression or local steps to the DDP wrappers of a script's training call.

It attaches at the first backward pass or update. Only then has the script created its wrappers, registered any hook of
its own and set its initial weights. A restored state waits for that moment.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch.amp import GradScaler
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from typing_extensions import override

from disttrain_contract.messages import StrategyReport
from disttrain_contract.strategy import ALL_REDUCE, StrategyConfig
from disttrain_runtime.distributed.group import Group, WorkerGroups
from disttrain_runtime.distributed.worker_groups import get_worker_groups
from disttrain_runtime.errors import StrategyError
from disttrain_runtime.recovery.damage.loss_scale import watch_scalers
from disttrain_runtime.recovery.script_strategy import ScriptStrategy, StrategyTarget
from disttrain_runtime.recovery.tracking.kinds import Adapter
from disttrain_runtime.recovery.tracking.records import LOCAL_STEPS_STATE
from disttrain_runtime.task.strategies.parallel.shard import ModelShard, unwrap_compiled
from disttrain_runtime.task.strategies.script.exchange import Exchange, GradientExchange, ParameterExchange, Traffic
from disttrain_runtime.torch_compat import ddp as ddp_compat
from disttrain_runtime.torch_compat.autograd import add_backward_listener
from disttrain_runtime.torch_compat.updates import BeforeUpdate, add_update_listener

POWER_SGD_WARMUP_STEPS = 10
"""Without them, a small GPT-2 ended with a loss of 2.08 instead of 1.93. Thirty were no better than ten."""
_COMPRESSION_STATE = "the state of gradient compression"
_ONE_RANK = "a single rank has no peer, so it trains as it would without the method"
_BETWEEN_AVERAGES = (
    "the replicas are also averaged after each epoch and at the end of training. An evaluation or a save between two "
    "averages sees one worker's replica, unless Hugging Face Trainer or Lightning makes it"
)

_exchanges: dict[int, Exchange] = {}
"""The exchanges of the running call, by the IDs of their parameters. DDP cannot remove a hook after a call."""


def _reduce_bucket(_state, bucket):  # type: ignore[no-untyped-def]  # DDP rejects annotations that are strings.
    exchange = _exchanges.get(id(bucket.parameters()[0]))
    return allreduce_hook(dist.group.WORLD, bucket) if exchange is None else exchange.reduce_bucket(bucket)  # type: ignore[arg-type]


class DDPStrategy(ScriptStrategy, Adapter):
    """The strategy of one call on one rank. As an adapter, it is part of each snapshot and checkpoint."""

    def __init__(self, config: StrategyConfig, group: Group, warmup_steps: int = POWER_SGD_WARMUP_STEPS) -> None:
        self._config = config
        self._group = group
        self._warmup_steps = warmup_steps if config.compression.method == "powerSGD" else 0
        self.has_local_steps = config.synchronization.method != ALL_REDUCE
        self._target: StrategyTarget | None = None
        self._worker_groups: WorkerGroups | None = None
        self._exchanges: list[Exchange] = []
        self._restored: list[Mapping[str, Any]] = []
        """The state of each exchange, until the exchanges exist."""
        self._traffic = Traffic()
        self._scaler: GradScaler | None = None
        self._checked: WeakSet[Optimizer] = WeakSet()
        self._finished = self._counted_bytes = 0
        self._has_gradients = self._has_updated = False
        """Whether the current step has had a backward pass, and an update by one of torch's optimizers."""

    @override
    @contextmanager
    def apply(self, target: StrategyTarget, step: int) -> Iterator[None]:
        self._finished = step
        with ExitStack() as stack:
            stack.callback(self._detach)
            if self._group.world_size > 1:
                self._target = target
                stack.callback(add_backward_listener(self._begin_backward))
                stack.callback(add_update_listener(BeforeUpdate.STRATEGY, self._begin_update))
                stack.enter_context(watch_scalers(self._note_scaler, lambda _: None))
                if self.has_local_steps:
                    self._worker_groups = get_worker_groups(self._group)
                    stack.enter_context(ddp_compat.watch_buffer_broadcasts(target.note_collective))
            yield

    def _detach(self) -> None:
        _exchanges.clear()
        self._exchanges, self._restored, self._target = [], [], None

    # Attaching

    def _attach(self, *, is_required: bool = True) -> None:
        if self._exchanges or self._target is None:
            return
        modules = (module for each in self._target.list_wrappers() for module in each.modules())
        wrappers = list(dict.fromkeys(each for each in modules if isinstance(each, DistributedDataParallel)))
        if not wrappers and is_required:
            raise StrategyError("the model is not wrapped in torch's DistributedDataParallel. Wrap it before training")
        self._exchanges = [self._create_exchange(wrapper, self._target) for wrapper in wrappers]
        _exchanges.update({id(param): each for each in self._exchanges for param in each.shard.trainable.values()})
        if len(_exchanges) != sum(len(each.shard.trainable) for each in self._exchanges):
            raise StrategyError("several DistributedDataParallel wrappers share a parameter. Wrap it only once")
        self._load_restored()

    def _create_exchange(self, wrapper: DistributedDataParallel, target: StrategyTarget) -> Exchange:
        if wrapper.process_group.size() != self._group.world_size:
            raise StrategyError("DistributedDataParallel spans only some of the ranks. Give it the default group")
        if obstacle := ddp_compat.find_hook_obstacle(wrapper, _reduce_bucket):
            raise StrategyError(f"DistributedDataParallel has {obstacle}. Train without that")
        ddp_compat.ensure_hook(wrapper, _reduce_bucket)
        shard = ModelShard(model=wrapper.module, group=self._group, replica_group=wrapper.process_group)
        # `requires_grad` does not tell, because a GAN turns it off for one model while it trains the other.
        reduced = set(map(id, ddp_compat.list_reduced_parameters(wrapper)))
        shard.trainable = {name: p for name, p in unwrap_compiled(shard.model).named_parameters() if id(p) in reduced}
        if self.has_local_steps:
            shard.join_worker(self._worker_groups)
            return ParameterExchange(self._config, shard, self._traffic, target)
        return GradientExchange(self._config, shard, self._traffic, self._read_loss_scale, self._warmup_steps)

    def _check_optimizer(self, optimizer: Optimizer) -> None:
        params = (param for group in optimizer.param_groups for param in group["params"])
        if self.has_local_steps and any(param.requires_grad and id(param) not in _exchanges for param in params):
            raise StrategyError(
                f"{type(optimizer).__name__} updates tensors that DistributedDataParallel does not reduce, such as "
                "master weights, so they would never be averaged. Put them into the wrapped model, use only compression"
            )

    # Steps

    def _note_scaler(self, scaler: GradScaler) -> None:
        self._scaler = scaler

    def _read_loss_scale(self) -> float:
        return 1.0 if self._scaler is None else self._scaler.get_scale()

    def _begin_backward(self, _: object) -> None:
        self._has_gradients = True
        self._attach(is_required=False)

    def _begin_update(self, updating: Optimizer) -> None:
        assert self._target is not None
        if hasattr(updating, "consolidate_state_dict"):  # The client may know only a wrapper of it.
            raise StrategyError(f"{type(updating).__name__} shards its state as ZeRO does. Use a plain optimizer")
        self._has_updated = True
        self._attach()
        if self.has_local_steps:  # An occasional update, as of a GAN's generator, may follow the end of its step.
            self.needs_average |= any(id(p) in _exchanges for group in updating.param_groups for p in group["params"])
        for optimizer in self._target.list_optimizers():
            if optimizer not in self._checked:
                self._check_optimizer(optimizer)
                self._checked.add(optimizer)

    @override
    def end_step(self) -> None:
        self._attach()
        is_reduced = self._traffic.plain_bytes > self._counted_bytes
        if self._has_gradients and self._has_updated and not is_reduced:
            raise StrategyError(
                f"the gradients of step {self._finished + 1} have not passed through the DistributedDataParallel "
                "wrapper with which training began. Call that wrapper in each step, at least once outside no_sync()"
            )
        self._has_gradients = self._has_updated = False
        if is_reduced:
            self._counted_bytes = self._traffic.plain_bytes
            self._traffic.steps += 1
            self._finished += 1
            self.needs_average = not all([exchange.end_step(self._finished) for exchange in self._exchanges])

    @override
    def average_replicas(self) -> None:
        self._attach()
        for exchange in self._exchanges:
            exchange.average_replicas()
        self.needs_average = False

    @override
    def describe(self) -> StrategyReport:
        traffic, steps = self._traffic, max(self._traffic.steps, 1)
        return StrategyReport(
            method=self._config.describe_methods(),
            sent_bytes_per_step=traffic.sent_bytes // steps,
            saved_bytes_per_step=(traffic.plain_bytes - traffic.sent_bytes) // steps,
            message=_ONE_RANK if self._group.world_size == 1 else _BETWEEN_AVERAGES if self.has_local_steps else "",
        )

    # State

    @override
    def track_state(self) -> Mapping[str, object]:
        _exchanges.clear()  # A search for the learning rate ends with large residuals, and restores only the weights.
        self._exchanges, self._traffic, self._counted_bytes = [], Traffic(), 0
        self._has_gradients = self._has_updated = self.needs_average = False
        return {LOCAL_STEPS_STATE if self.has_local_steps else _COMPRESSION_STATE: self}

    @override
    def read(self) -> dict[str, Any]:
        size = self._ranks_per_replica
        return {
            **({"ranks_per_replica": size} if size > 1 else {}),
            "method": self._config.describe_methods(),
            "finished": self._finished,
            "needs_average": self.needs_average,
            "are_epochs_aligned": self.are_epochs_aligned,
            "traffic": asdict(self._traffic),
            "exchanges": self._restored or [exchange.state_dict() for exchange in self._exchanges],
        }

    @override
    def write(self, state: Mapping[str, Any]) -> None:
        self._finished, self.needs_average = state["finished"], state["needs_average"]
        self.are_epochs_aligned = state["are_epochs_aligned"]
        self.has_other_replicas = state.get("ranks_per_replica", 1) != self._ranks_per_replica
        self._has_gradients = self._has_updated = False
        # The comparison after the load reports the state that is left out here.
        if state["method"] == self._config.describe_methods() and self._group.world_size > 1:
            for name, value in state["traffic"].items():
                setattr(self._traffic, name, value)
            self._restored = state["exchanges"]
            self._load_restored()
        self._counted_bytes = self._traffic.plain_bytes

    @property
    def _ranks_per_replica(self) -> int:
        return self._group.local_world_size if self.has_local_steps else 1

    def _load_restored(self) -> None:
        if self._exchanges and self._restored:
            for exchange, state in zip(self._exchanges, self._restored, strict=True):
                exchange.load_state_dict(state)
            self._restored = []
