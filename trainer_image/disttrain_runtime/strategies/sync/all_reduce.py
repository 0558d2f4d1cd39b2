"""Gradients are averaged over all ranks in every step: torch's DistributedDataParallel, with compression if wanted."""

from __future__ import annotations

import gc
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import PeerGoneError, TaskError
from disttrain_runtime.strategies.compression import make_compressor, names_of
from disttrain_runtime.strategies.replica import Replica, passing
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch

_MEGABYTE = 1024 * 1024
_LARGEST_BUCKET = 4096
"""Megabytes: topK tells places in a bucket in 32 bits."""
_WORTH_A_LOOK = 1 << 18
"""Values of a parameter whose gradient takes a hundred times as long as a call into Python. A GPU's are not waited for one by one."""


class AllReduce(Replica):
    """Replicas that start equal and stay equal.

    DDP is made once, in a group of this process alone, and moves from group to group: what it has learnt about the
    order of the gradients outlives a failure, and a replacement learns it before it is needed.
    """

    keys_stable_until_update = frozenset({"optimizer"})
    tells_buffers = True

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        self._replica: DistributedDataParallel | None = None
        self._searches = False
        """Not every pass uses all parameters: DDP has to look in each which it did."""
        self.compressor = make_compressor(config.compression, names_of(self.model))
        self.has_rank_local_state = self.compressor is not None and self.compressor.feedback
        for parameter in self.model.parameters():
            if parameter.requires_grad and parameter.numel() >= _WORTH_A_LOOK and device.type == "cpu":
                parameter.register_post_accumulate_grad_hook(self._give_up_if_cut_off)  # type: ignore[no-untyped-call]

    def _give_up_if_cut_off(self, _: Tensor) -> None:
        """DDP looks at its exchanges only behind the whole backward pass, and the next group would wait for that."""
        if self.is_cut_off():
            raise PeerGoneError("the group was over in the middle of a backward pass")

    @override
    def warm_up(self, batch: Batch) -> None:
        """Let DDP see the order of the gradients before the first step that counts.

        DDP lays its buckets out anew after its first backward pass, and the order in which three or more ranks' values
        are added depends on the place in the bucket. Without a rehearsal the first step after a restart would
        differ in the last bit from the same step of an uninterrupted run. `_rebuild_buckets` is what its next forward
        pass would begin with.

        In its first pass over a static graph DDP notes the gradients in the model's order, and in that in which they come only in
        the first one in its next group. Survivors would then have laid out other buckets than a replacement, and add up what
        does not belong together. So the order is learnt here, in a second pass.
        """
        self._make()
        self._learn_order(batch)
        if self.config.synchronization.static_graph:
            self.replica._update_process_group(dist.group.WORLD)  # type: ignore[no-untyped-call]
            self._learn_order(batch)

    def _make(self) -> None:
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(self.model, list(passing(self.model)))  # type: ignore[no-untyped-call]
        self._replica = made = DistributedDataParallel(
            self.model,
            device_ids=[self.device] if self.device.type == "cuda" else None,
            gradient_as_bucket_view=True,
            init_sync=False,
            bucket_cap_mb=self.bucket_megabytes,
            static_graph=self.config.synchronization.static_graph,
            find_unused_parameters=self._searches,
        )
        if self.compressor is not None:
            hook = self.compressor.hook
            made.register_comm_hook(None, lambda _, bucket: hook(bucket))

    def _learn_order(self, batch: Batch) -> None:
        self._keep_buffers()
        torch.autograd.backward(self.loss(batch))
        self.replica.parameters_to_ignore.update(passing(self.model))  # some are registered in a pass
        if self._left_out() and not self.config.synchronization.static_graph:
            self._search()  # the order stays the model's then
        else:
            self.replica.reducer._rebuild_buckets()
        self.rollback()

    def _search(self) -> None:
        """From now on, in each pass."""
        self._searches, self._replica = True, None
        gc.collect()  # with it goes what it has hung on the parameters
        self._make()

    def _left_out(self) -> list[str]:
        """Parameters that the last pass has not used."""
        return [name for name, p in self.model.named_parameters() if p.grad is None and p.requires_grad]

    @property
    def bucket_megabytes(self) -> int | None:
        """Gradients that travel together are at most so large. None: torch's default, 25 (the first one 1)."""
        if self.compressor is None or not self.compressor.one_bucket:
            return self.config.synchronization.bucket_megabytes
        return min(1 + sum(p.numel() * p.element_size() for p in self.model.parameters()) // _MEGABYTE, _LARGEST_BUCKET)

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self.optimizer.zero_grad(set_to_none=True)
        if (
            group.all_reduce_max([self._searches])[0] and not self._searches
        ):  # a layer is left out by chance, and was not here
            self._search()
        self.replica._update_process_group(dist.group.WORLD)  # type: ignore[no-untyped-call]

    @override
    def step(self, batch: Batch) -> Tensor:
        self.optimizer.zero_grad(set_to_none=True)
        if self.compressor is not None:
            self.compressor.scale = self.precision.scale
        loss = self.backward(batch, self.weight(batch, self.group.world_size))
        if not self.config.synchronization.static_graph:
            self._require_all_gradients()
        taken = self.update()
        if self.compressor is not None:
            self.compressor.unheard(self._left_out())
            self.compressor.taken() if taken else self.compressor.rollback()
        return loss

    def _require_all_gradients(self) -> None:
        """Raises TaskError when DDP still waits for some. Of a batch in parts it wants them in the last one, and those of earlier parts are there."""
        try:
            self.replica._check_reducer_finalized()  # type: ignore[no-untyped-call]
        except RuntimeError:
            left_out = self._left_out()
            what = f"{left_out[0]!r} ({len(left_out)} parameters)" if left_out else "a parameter"
            raise TaskError(
                f"Task: this pass has not used {what}, which earlier ones did, and allReduce waits for its "
                "gradient: add 0 × its sum to the loss, or set strategy.synchronization.method to parameterServer, which counts it as zero"
            ) from None

    @override
    def rollback(self) -> None:
        super().rollback()
        if self.compressor is not None:
            self.compressor.rollback()

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return {**super().state_dict(), **(self.compressor.state_dict() if self.compressor is not None else {})}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        if self.compressor is not None:
            if self.precision.scale < self.compressor.scale:  # its peers have left out the step that it was in
                self.compressor.rollback()
            self.compressor.load_state_dict(state)

    @override
    def rank_local_state(self) -> Mapping[str, Any]:
        return self.compressor.rank_local_state() if self.compressor is not None else {}

    @override
    def load_rank_local_state(self, parts: Sequence[Mapping[str, Any]]) -> None:
        if self.compressor is not None:
            self.compressor.load_rank_local_state(parts, self.group.rank, self.group.world_size)

    @property
    def replica(self) -> DistributedDataParallel:
        """The model, as it trains together with the others'."""
        assert self._replica is not None, "rehearse first"
        return self._replica

    @property
    @override
    def forward_model(self) -> nn.Module:
        return self.replica

    @override
    def unsynchronised(self) -> AbstractContextManager[None]:
        return self.replica.no_sync()
