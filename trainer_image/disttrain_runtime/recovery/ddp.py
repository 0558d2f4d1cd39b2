"""The `DistributedDataParallel` wrapper that `TrainingContext.ddp` returns.

A plain wrapper reduces all gradients in one bucket in its first step and then rebuilds the buckets in the order in
which the gradients arrived. With three or more ranks, the order in which an element is summed depends on its position
in the bucket. The first step after a recovery would therefore differ in the last bit from the same step of an
undisturbed run. This wrapper builds its final buckets at once, in reverse parameter order, which is the approximation
of the gradient order that DDP itself uses with `find_unused_parameters`.

A wrapper that the script created before `TrainingContext.run` is converted in place and attached to each new group, so
that every reference to it stays valid.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.errors import UsageError
from disttrain_runtime.torch_compat.compiler import disable_dynamo
from disttrain_runtime.torch_compat.ddp import attach_ddp, find_attach_obstacle, rebuild_buckets, release_ddp
from disttrain_runtime.torch_compat.groups import list_process_groups


class ReproducibleDDP(DistributedDataParallel):
    """DDP with a bucket layout that depends only on the model. It is valid until `release`."""

    def __init__(self, module: nn.Module, enter_phase: Callable[[Phase], None], **options: Any) -> None:
        """Wrap `module`, whose state must already be equal on all ranks. Collective."""
        if options.get("static_graph"):
            raise UsageError("ctx.ddp() does not support static_graph, which changes the buckets. Remove the option")
        super().__init__(module, **{"init_sync": False, **options})
        self._enter_phase = enter_phase
        self._is_released = False
        rebuild_buckets(self, in_parameter_order=True)

    @classmethod
    def adopt(cls, wrapper: DistributedDataParallel, enter_phase: Callable[[Phase], None]) -> ReproducibleDDP:
        """Convert a wrapper for which `find_obstacle` found nothing, and release it. `attach` must follow."""
        wrapper.__class__ = cls
        assert isinstance(wrapper, cls)
        wrapper._enter_phase = enter_phase
        wrapper._is_released = False
        wrapper.release()
        return wrapper

    def attach(self) -> None:
        """Make a released wrapper reduce over the current default process group. Collective."""
        attach_ddp(self)
        self._is_released = False
        rebuild_buckets(self, in_parameter_order=True)

    def release(self) -> None:
        """Remove the autograd hooks, and drop the references that would keep the process group alive."""
        release_ddp(self)
        self._is_released = True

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

    @disable_dynamo
    def _report_phase(self, phase: Phase) -> None:
        if self._is_released:
            raise UsageError(
                "this DDP wrapper belongs to an earlier call of the train function. Call ctx.ddp() in every call, "
                "and use the unwrapped module after training"
            )
        self._enter_phase(phase)


def find_wrappers() -> list[DistributedDataParallel]:
    """Return the DDP wrappers of this process that use a current process group, wherever the script keeps them."""
    groups = list_process_groups()
    # isinstance would consult proxies, which may run arbitrary code.
    wrappers = [obj for obj in gc.get_objects() if issubclass(type(obj), DistributedDataParallel)]
    return [wrapper for wrapper in wrappers if vars(wrapper).get("process_group") in groups]


def find_obstacle(wrapper: DistributedDataParallel) -> str | None:
    """Return what keeps a script's wrapper from being attached to another process group, or None."""
    if type(wrapper) is not DistributedDataParallel:
        return "a DDP wrapper is a subclass"
    return "a DDP wrapper uses static_graph" if wrapper.static_graph else find_attach_obstacle(wrapper)
