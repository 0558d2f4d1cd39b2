"""The places in which torch waits for other ranks or for data, and the wrappers with which `step_timer` times them.

The wrappers add nothing to a graph of torch.compile, so a collective inside such a graph is not seen.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch.utils.data.dataloader import _BaseDataLoaderIter

from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.compiler import skip_compilation
from disttrain_runtime.torch_compat.groups import BROADCAST_COALESCED

T = TypeVar("T")
Place = tuple[Patch, Any, str]
"""A patch, with the class or module and the name of one of its functions."""

WAIT = Patch(
    "{torch.distributed:Work, torch._C:Future, torch.distributed._functional_collectives:AsyncCollectiveTensor}.wait",
    feature=Feature.STEP_TIMING,
    scope=Scope.PROCESS,
)
_TRIGGER_WAIT = Patch(
    "torch.distributed._functional_collectives:AsyncCollectiveTensor.trigger_wait",
    feature=Feature.STEP_TIMING,
    scope=Scope.PROCESS,
)
_BROADCAST = Patch("torch.distributed:_broadcast_coalesced", feature=Feature.STEP_TIMING, scope=Scope.PROCESS)
_COLLECTIVES = Patch(
    "torch.distributed:ProcessGroup.{_allgather*, _end_coalescing*, _reduce_scatter*, all_gather*, all_to_all*, "
    "allgather*, allreduce*, alltoall*, barrier*, broadcast*, gather*, recv*, reduce*, scatter*, send*}",
    feature=Feature.STEP_TIMING,
    scope=Scope.PROCESS,
)
_WAIT_EVENT = Patch("torch.cuda:Stream.wait_event", feature=Feature.STEP_TIMING, scope=Scope.PROCESS)
_NEXT_BATCH = Patch(
    "torch.utils.data.dataloader:_BaseDataLoaderIter.__next__", feature=Feature.STEP_TIMING, scope=Scope.PROCESS
)
_RUN_BACKWARD = Patch("torch.autograd:_engine_run_backward", feature=Feature.STEP_TIMING, scope=Scope.PROCESS)
_CLEAR_STAGE = Patch(
    "torch.distributed.pipelining.stage:_PipelineStageBase.clear_runtime_states",
    feature=Feature.STEP_TIMING,
    scope=Scope.PROCESS,
)

NEXT_BATCH: Place = (_NEXT_BATCH, _BaseDataLoaderIter, "__next__")


def list_waits() -> list[Place]:
    """Return the functions that wait for a collective. The reducer of DDP waits in C++; see `wrap_backward`."""
    from torch.distributed._functional_collectives import AsyncCollectiveTensor

    methods = [(WAIT, owner, "wait") for owner in (dist.Work, torch._C.Future, AsyncCollectiveTensor)]
    return [*methods, (_TRIGGER_WAIT, AsyncCollectiveTensor, "trigger_wait"), (_BROADCAST, dist, BROADCAST_COALESCED)]


def list_device_waits() -> list[Place]:
    """Return where else a GPU waits. NCCL runs a synchronous collective on the current stream, and FSDP uses events."""
    collectives = [
        (_COLLECTIVES, dist.ProcessGroup, name) for name in dir(dist.ProcessGroup) if _COLLECTIVES.declares(name)
    ]
    return [*collectives, (_WAIT_EVENT, torch.cuda.Stream, "wait_event")]


def count_loader_workers(iterator: Any) -> int:
    """Return the number of worker processes behind the iterator of a `DataLoader`."""
    return int(getattr(iterator, "_num_workers", 0))


def wrap_function(
    place: Place, switch: Callable[[T], T | None], state: T, on_call: Callable[[Any], None] | None = None
) -> None:
    """Call `switch(state)` before a function, and afterward pass its result back to it unless that is None.

    `on_call` gets the function's first argument.
    """
    patch, owner, name = place
    original = getattr(owner, name)
    is_compiling = torch.compiler.is_compiling

    @functools.wraps(original)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        previous = None if is_compiling() else switch(state)
        if on_call is not None and not is_compiling():
            on_call(self)
        try:
            return original(self, *args, **kwargs)
        finally:
            if previous is not None:
                switch(previous)

    # pybind11 takes the wrapper for an override, and would call it again unless the frame has the method's name.
    call.__code__ = call.__code__.replace(co_name=name)  # type: ignore[attr-defined]
    skip_compilation(call)
    patch.replace(lambda _: call, owner=owner, name=name)


def wrap_backward(switch: Callable[[T], T | None], state: T, is_needed: Callable[[], bool]) -> None:
    """Do as `wrap_function` for the final callbacks of each backward pass, in which DDP and FSDP wait for gradients.

    The callbacks run in the order in which they were queued, so one that the first node queues precedes all others.
    """
    from torch._dynamo import compiled_autograd

    autograd: Any = torch.autograd
    original = autograd._engine_run_backward
    queue_callback = autograd.Variable._execution_engine.queue_callback
    switched: list[T | None] = []

    def begin_wait() -> None:
        switched.append(switch(state))

    def begin_pass(_: object) -> None:
        queue_callback(begin_wait)

    @functools.wraps(original)
    def run_backward(outputs: Any, *args: Any, **kwargs: Any) -> Any:
        is_traced = torch.compiler.is_compiling() or compiled_autograd.compiled_autograd_enabled
        root = outputs[0] if not is_traced and is_needed() and outputs else None
        if not isinstance(root, torch.Tensor) or not root.requires_grad or not kwargs.get("accumulate_grad"):
            return original(outputs, *args, **kwargs)
        node = root.grad_fn or autograd.graph.get_gradient_edge(root).node  # The last pass of a task starts at a leaf.
        hook = node.register_prehook(begin_pass)
        try:
            return original(outputs, *args, **kwargs)
        finally:
            hook.remove()
            if switched and (previous := switched.pop()) is not None:
                switch(previous)

    for function in (begin_wait, begin_pass, run_backward):
        skip_compilation(function)
    _RUN_BACKWARD.replace(lambda _: run_backward)


def watch_pipeline_stage(set_stage: Callable[[int], None]) -> None:
    """Pass this rank's position to a function in each step of a pipeline, if the program has imported that package."""

    def clear_runtime_states(original: Handler, stage: Any, /, *args: Any, **kwargs: Any) -> Any:
        set_stage(stage.group_rank)
        return original(stage, *args, **kwargs)

    if "torch.distributed.pipelining.stage" in sys.modules:
        _CLEAR_STAGE.install(clear_runtime_states)
