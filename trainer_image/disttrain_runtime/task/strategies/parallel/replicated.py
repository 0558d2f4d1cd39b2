"""The plan in which every rank holds the whole model: plain data parallelism.

If the synchronizer is all-reduce, the model is wrapped in `DistributedDataParallel` (DDP), which reduces gradients
while the backward pass is still running. The wrapper is built once, in a group of this process alone, and is then moved
to the real group. It therefore knows the order of the gradients in the first step, also after a restart.

A model that leaves parameters unused in the warm-up gets DDP's `find_unused_parameters`. For any other model,
`GradientCompleter` handles the steps that do.
"""

from __future__ import annotations

import gc
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.strategies.blocks import apply_activation_checkpointing, find_blocks
from disttrain_runtime.task.strategies.microbatch import Microbatch
from disttrain_runtime.task.strategies.parallel.plan import DataParallelInfo, GradHook, ParallelPlan, PlanContext
from disttrain_runtime.task.strategies.parallel.shard import ModelShard, persistent_buffers
from disttrain_runtime.task.strategies.parallel.unused import GradientCompleter
from disttrain_runtime.torch_compat.ddp import attach_ddp, discard_gradient_order, exclude_from_ddp, rebuild_buckets
from disttrain_runtime.torch_compat.modules import get_non_persistent_names
from disttrain_runtime.torch_compat.pytree import tree_leaves

_MEGABYTE = 1024 * 1024
_MAX_BUCKET_MEGABYTES = 4096
"""topK encodes positions within a bucket in 32 bits."""
_MAX_AUTOTUNED_SHAPES = 8
"""With per-batch padding nearly every step has a new input shape, and such steps must still be watched for hangs."""


class Replicated(ParallelPlan):
    """Trains the task's own model, unsharded, on this rank's device."""

    def __init__(self, ctx: PlanContext) -> None:
        super().__init__(ctx)
        model = ctx.task.model.to(ctx.device).train()
        if ctx.config.activation_checkpointing:
            apply_activation_checkpointing(find_blocks(model))
        self.shard = ModelShard(model=model, group=self.group)
        self._ddp: DistributedDataParallel | None = None
        self._grad_hook: GradHook | None = None
        self._finds_unused_parameters = False
        self._completer: GradientCompleter | None = None
        self._autotuned_shapes = set[tuple[torch.Size, ...]]()
        # A GPU waits for incoming data by itself while the CPU runs ahead, so the CPU may block anywhere in the pass.
        receives_buffers = ctx.overlap_reduction and any(True for _ in persistent_buffers(model))
        self._may_wait_in_forward = ctx.device.type == "cuda" and (ctx.exchanges_between_steps or receives_buffers)
        if not any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):  # These wait for other ranks.
            # A deep copy of the model, as Opacus makes, would copy the owner of a bound method too.
            model.register_forward_pre_hook(lambda *args: self._report_forward_phase(*args), with_kwargs=True)

    @property
    @override
    def dp_info(self) -> DataParallelInfo:
        return DataParallelInfo(self.group.rank, self.group.world_size, rng_rank=self.group.rank)

    @property
    @override
    def reduces_gradients(self) -> bool:
        return self.ctx.overlap_reduction

    @property
    @override
    def num_averaged_ranks(self) -> int:
        return self.group.world_size if self.reduces_gradients else 1

    @property
    def ddp(self) -> DistributedDataParallel:
        """The DDP wrapper. It exists after `warm_up`, if this plan reduces gradients."""
        assert self._ddp is not None, "call warm_up first"
        return self._ddp

    @property
    @override
    def forward_module(self) -> nn.Module:
        return self.ddp if self.reduces_gradients else self.model

    @override
    def no_sync(self) -> AbstractContextManager[None]:
        return self.ddp.no_sync() if self.reduces_gradients else nullcontext()

    @override
    def set_grad_hook(self, hook: GradHook) -> None:
        self._grad_hook = hook

    @override
    def warm_up(self, batch: Batch) -> None:
        """Run one pass, in which DDP learns the order of the gradients.

        DDP rebuilds its buckets after the first backward pass, and with three or more ranks the order of summation
        depends on a value's position in its bucket. Without this pass, the first step after a restart would differ in
        the last bits from the same step of an uninterrupted run.
        """
        super().warm_up(batch)
        if self.reduces_gradients:
            self._wrap_in_ddp()
        self._run_trial_pass(batch)
        if self.config.synchronization.static_graph:
            # With a static graph DDP records the model's order first, and the true order only in its next group.
            attach_ddp(self.ddp)
            self._run_trial_pass(batch)

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self.shard.group = group
        if not self.reduces_gradients:
            return
        # A model that skips layers at random may have done so in the warm-up of another rank only.
        if group.all_reduce_max([self._finds_unused_parameters])[0] and not self._finds_unused_parameters:
            self._enable_find_unused_parameters()
        attach_ddp(self.ddp)

    @override
    def backward_microbatch(self, microbatch: Microbatch, scale: float) -> Tensor:
        if self._completer is not None:
            self._completer.begin_pass()
        return super().backward_microbatch(microbatch, scale)

    @override
    def finish_backward(self) -> None:
        if self._completer is not None:
            self._completer.complete()
            # DDP would rebuild its buckets in the order of this step, which may not be the order of the warm-up. The
            # ranks would then sum in another order after a restart.
            discard_gradient_order(self.ddp)

    def _wrap_in_ddp(self) -> None:
        self._completer = None
        if not (self._finds_unused_parameters or self.config.synchronization.static_graph):
            self._completer = GradientCompleter(
                self.model, is_accumulated=self.config.accumulate > 1, is_compressed=self._grad_hook is not None
            )
        module = self.model if self._completer is None else self._completer.module
        ignored = list(_find_non_persistent_buffers(module))
        exclude_from_ddp(module, ignored)
        bucket_megabytes = self.config.synchronization.bucket_megabytes
        if self._grad_hook is not None and self._grad_hook.single_bucket:
            model_bytes = sum(param.numel() * param.element_size() for param in self.model.parameters())
            bucket_megabytes = min(1 + model_bytes // _MEGABYTE, _MAX_BUCKET_MEGABYTES)
        self._ddp = DistributedDataParallel(
            module,
            device_ids=[self.device] if self.device.type == "cuda" else None,
            gradient_as_bucket_view=True,
            init_sync=False,
            bucket_cap_mb=bucket_megabytes,
            static_graph=self.config.synchronization.static_graph,
            find_unused_parameters=self._finds_unused_parameters,
        )
        if self._grad_hook is not None:
            average = self._grad_hook.average
            self._ddp.register_comm_hook(None, lambda _, bucket: average(bucket))

    def _run_trial_pass(self, batch: Batch) -> None:
        torch.autograd.backward(self.compute_loss(batch))
        if self.reduces_gradients:
            self.ddp.parameters_to_ignore.update(_find_non_persistent_buffers(self.ddp.module))  # A pass may add some.
            has_unused = any(param.grad is None and param.requires_grad for param in self.model.parameters())
            if has_unused and not self.config.synchronization.static_graph:
                self._enable_find_unused_parameters()  # The buckets then keep the model's order.
            else:
                if self._completer is not None:
                    self._completer.complete()
                rebuild_buckets(self.ddp)  # The next forward pass would begin with this.
        self.model.zero_grad(set_to_none=True)

    def _enable_find_unused_parameters(self) -> None:
        self._finds_unused_parameters = True
        self._ddp = None
        gc.collect()  # This removes the old wrapper's hooks from the parameters.
        self._wrap_in_ddp()

    def _report_forward_phase(self, _: nn.Module, *inputs: Any) -> None:
        """Report that the model itself starts to run, which is after DDP has broadcast its buffers."""
        if not self.model.training:
            return
        self._is_autotuning = self._will_autotune(inputs)
        if self._is_autotuning:
            self.hooks.enter(Phase.STARTING)
            return
        self.hooks.enter(Phase.SYNCHRONIZING if self._may_wait_in_forward else Phase.FORWARD)

    def _will_autotune(self, inputs: Any) -> bool:
        """Return whether cuDNN will benchmark its kernels for a new input shape, which is slow but not a hang."""
        if self.device.type != "cuda" or not torch.backends.cudnn.benchmark:
            return False
        shapes = tuple(value.shape for value in tree_leaves(inputs) if isinstance(value, Tensor))
        if shapes in self._autotuned_shapes or len(self._autotuned_shapes) >= _MAX_AUTOTUNED_SHAPES:
            return False
        self._autotuned_shapes.add(shapes)
        return True


def _find_non_persistent_buffers(model: nn.Module) -> set[str]:
    """Return the names of buffers outside the state dict. They are caches whose sizes may differ between ranks."""
    return {
        f"{path}.{name}" if path else name
        for path, module in model.named_modules()
        for name in get_non_persistent_names(module)
    }
