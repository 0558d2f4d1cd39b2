"""The `DistributedDataParallel` wrapper that `TrainingContext.ddp` returns.

A plain wrapper reduces all gradients in one bucket in its first step and then rebuilds the buckets in the order in
which the gradients arrived. With three or more ranks, the order in which an element is summed depends on its position
in the bucket. The first step after a recovery would therefore differ in the last bit from the same step of an
undisturbed run. This wrapper builds its final buckets at once, in reverse parameter order, which is the approximation
of the gradient order that DDP itself uses with `find_unused_parameters`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.errors import UsageError


class ReproducibleDDP(DistributedDataParallel):
    """DDP with a bucket layout that depends only on the model. It is valid for one call of the train function."""

    def __init__(self, module: nn.Module, enter_phase: Callable[[Phase], None], **options: Any) -> None:
        """Wrap `module`, whose state must already be equal on all ranks. Collective."""
        if options.get("static_graph"):
            raise UsageError("ctx.ddp() does not support static_graph, which changes the buckets. Remove the option")
        super().__init__(module, **{"init_sync": False, **options})
        self._enter_phase, self._is_released = enter_phase, False
        self.reducer._push_all_rebuilt_params()
        self.reducer._rebuild_buckets()

    def release(self) -> None:
        """Remove the autograd hooks, and drop the references that would keep the process group alive."""
        self._remove_autograd_hooks()  # type: ignore[no-untyped-call]
        vars(self).update(reducer=None, logger=None, process_group=None, _is_released=True)

    @override
    def _build_params_for_reducer(self) -> Any:
        parameters, is_sparse = super()._build_params_for_reducer()  # type: ignore[no-untyped-call]
        if self.find_unused_parameters:  # DDP then reverses the buckets itself and never rebuilds them.
            return parameters, is_sparse
        return parameters[::-1], is_sparse[::-1]

    @override
    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        self._report_phase(Phase.SYNCHRONIZING)
        output = super().forward(*inputs, **kwargs)  # type: ignore[no-untyped-call]
        self._report_phase(Phase.BACKWARD)
        return output

    @override
    def _run_ddp_forward(self, *inputs: Any, **kwargs: Any) -> Any:
        self._report_phase(Phase.FORWARD)
        return super()._run_ddp_forward(*inputs, **kwargs)  # type: ignore[no-untyped-call]

    @torch._disable_dynamo  # type: ignore[attr-defined]
    def _report_phase(self, phase: Phase) -> None:
        if self._is_released:
            raise UsageError(
                "this DDP wrapper belongs to an earlier call of the train function. Call ctx.ddp() in every call, "
                "and use the unwrapped module after training"
            )
        self._enter_phase(phase)
