"""The state of the autograd engine, and the values that the nodes of its graph have saved."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.system.patching import Feature, Patch, Replacement, Scope
from disttrain_runtime.torch_compat.compiler import disable_dynamo, skip_compilation

get_input_metadata = attrgetter("_input_metadata")
get_saved_other = attrgetter("_saved_other")
get_saved_reduction = attrgetter("_saved_reduction")
get_saved_self_sym_numel = attrgetter("_saved_self_sym_numel")
get_saved_target = attrgetter("_saved_target")
get_saved_total_weight = attrgetter("_saved_total_weight")
get_saved_weight = attrgetter("_saved_weight")

BackwardListener = Callable[[object], None]
"""Gets the first argument of `torch.autograd.backward`, in the thread that calls it."""

_listeners: list[BackwardListener] = []
_RUN_BACKWARD = Patch(
    "torch.autograd:_engine_run_backward", feature=Feature.UNPROTECTED_WARNING, scope=Scope.PROCESS, is_optional=True
)
_BACKWARD = Patch("torch.autograd:backward", feature=Feature.RECOVERY, scope=Scope.PROCESS)


def is_backward_running() -> bool:
    """Return whether this thread is in a backward pass, by the same test as `ModuleTracker.is_bw`."""
    return torch._C._current_graph_task_id() != -1


def is_summing_loss(node: Any) -> bool:
    """Return whether a node belongs to one of torch's losses with `reduction="sum"`."""
    is_ctc = node.name() == "SumBackward0" and any(each and "CtcLoss" in each.name() for each, _ in node.next_functions)
    return is_ctc or getattr(node, "_saved_reduction", None) == 2


def is_transform_active() -> bool:
    """Return whether a transform of `torch.func`, such as `vmap`, is running."""
    return torch._C._are_functorch_transforms_active()


def is_capturing_graph() -> bool:
    """Return whether a CUDA graph is being captured, during which no value may be read."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


def call_after_backward(function: Callable[[], None]) -> None:
    """Call a function at the end of the running backward pass, after the callback in which DDP sets the gradients."""
    queue_callback = torch.autograd.Variable._execution_engine.queue_callback
    queue_callback(lambda: queue_callback(function))


def add_backward_listener(listener: BackwardListener) -> Callable[[], None]:
    """Call a function before each backward pass, and return one that ends this. torch has no such hook."""
    _wrap_backward()
    _listeners.append(listener)
    return functools.partial(_listeners.remove, listener)


def notify_backward_listeners(tensors: object) -> None:
    """Tell the listeners that a backward pass starts from these tensors."""
    for listener in _listeners:
        listener(tensors)


@functools.cache
def _wrap_backward() -> None:
    original = torch.autograd.backward
    notify_uncompiled = disable_dynamo(notify_backward_listeners)

    @functools.wraps(original)
    def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        (notify_uncompiled if "torch._dynamo" in sys.modules else notify_backward_listeners)(tensors)
        original(tensors, *args, **kwargs)

    _BACKWARD.replace(lambda _: backward)


def watch_engine(listener: Callable[[Sequence[object]], object], when_imported: Callable[..., object]) -> Replacement:
    """Call a function after each pass of `backward` or `grad`, also in a program that has imported these by name.

    Args:
        listener: Gets the `inputs` of the pass, which are empty if it computes the gradients of all leaves.
        when_imported: See `rank.import_hooks`. The compiler takes seconds to import, so that is left to the program.
    """
    notify = listener

    def build(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def run_backward(*args: Any, **kwargs: Any) -> Any:
            result = original(*args, **kwargs)
            notify(args[4] if len(args) > 4 else kwargs.get("inputs", ()))
            return result

        def hide_from_compiler(_: object) -> None:
            nonlocal notify
            skip_compilation(run_backward)
            notify = disable_dynamo(listener)

        when_imported("torch._dynamo", hide_from_compiler)
        return run_backward

    return _RUN_BACKWARD.replace(build)


def list_accumulators(tensors: object) -> list[Any]:
    """Return the nodes that receive the gradients of the leaves, given the argument of a `BackwardListener`."""
    roots = tensors if isinstance(tensors, list | tuple) else [tensors]
    nodes: list[Any] = [each.grad_fn for each in roots if isinstance(each, Tensor) and each.grad_fn is not None]
    seen = set(nodes)
    for node in nodes:
        inputs = {each for each, _ in node.next_functions if each is not None} - seen
        seen |= inputs
        nodes += inputs
    return [node for node in nodes if type(node).__name__ == "AccumulateGrad"]


def has_reduced_precision(loss: Tensor) -> bool:
    """Return whether any operation behind a tensor has fewer than 32 bits. This walks its graph."""
    nodes: list[Any] = [loss.grad_fn] if loss.grad_fn is not None else []
    seen = set(nodes)
    while nodes:
        node = nodes.pop()
        # A compiled region is one node, whose types show only in its saved tensors.
        saved = [getattr(each, "data", None) for each in getattr(node, "_raw_saved_tensors", ())]
        for value in (*getattr(node, "_input_metadata", ()), *saved):
            dtype = getattr(value, "dtype", None)
            if isinstance(dtype, torch.dtype) and dtype.is_floating_point and dtype.itemsize < torch.float32.itemsize:
                return True
        inputs = {each for each, _ in node.next_functions if each is not None} - seen
        seen |= inputs
        nodes += inputs
    return False
