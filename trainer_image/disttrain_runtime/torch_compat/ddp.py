"""Moves a `DistributedDataParallel` wrapper out of the group of its warm-up, or gives it an earlier run's buckets.

Both keep the wrapper object, so references to it and its hooks stay valid.

A new reducer uses provisional buckets in its first step and then rebuilds them. With three or more ranks, the order in
which an element is summed depends on its position in its bucket. The first step after a recovery is therefore
bit-identical to the same step of an undisturbed run only if the new reducer starts with the rebuilt buckets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.compiler import disable_dynamo

BucketLayout = list[list[int]]
"""The indices of the parameters in each bucket, in the order in which the buckets are reduced."""

_ASSIGN_BUCKETS = Patch(
    "torch.distributed:_compute_bucket_assignment_by_size", feature=Feature.RECOVERY, scope=Scope.BLOCK
)
_SKIP_BROADCAST = Patch(
    "torch.nn.parallel.distributed:_sync_module_states", feature=Feature.RECOVERY, scope=Scope.BLOCK
)
_WATCH_BROADCAST = Patch(
    "torch.nn.parallel.distributed:_sync_module_states", feature=Feature.RECOVERY, scope=Scope.PROCESS
)
_WATCH_BUFFERS = Patch("torch.distributed:_broadcast_coalesced", feature=Feature.STRATEGIES, scope=Scope.BLOCK)


def find_ddp(model: nn.Module | None) -> DistributedDataParallel | None:
    """Return `model` if it is a DDP wrapper, also inside the wrapper of torch.compile."""
    model = getattr(model, "_modules", {}).get("_orig_mod", model)
    return model if isinstance(model, DistributedDataParallel) else None


def has_skipped_reduction(model: nn.Module) -> bool:
    """Return whether the last forward pass of a DDP wrapper has prepared no all-reduce, as inside `no_sync`.

    That is also true of an evaluation, so call this at the end of a step.
    """
    return (ddp := find_ddp(model)) is not None and not ddp.require_forward_param_sync


def read_bucket_layout(ddp: DistributedDataParallel) -> BucketLayout | None:
    """Return the buckets of all later steps, or None if they never change. Collective.

    Call this between the first backward pass and the next step. It rebuilds the buckets, as the next forward pass
    would, and briefly needs memory for one more copy of the gradients.
    """
    if ddp.find_unused_parameters or ddp.static_graph or ddp._use_python_reducer:
        return None
    rebuild_buckets(ddp)
    parameters, _ = ddp._build_params_for_reducer()  # type: ignore[no-untyped-call]
    indices = {id(parameter): index for index, parameter in enumerate(parameters)}
    buckets = [bucket.parameters() for bucket in ddp.reducer._get_zeros_like_grad_buckets()]
    if any(id(parameter) not in indices for bucket in buckets for parameter in bucket):
        return None  # The script has frozen parameters since it was wrapped.
    return [[indices[id(parameter)] for parameter in bucket] for bucket in buckets]


@contextmanager
def impose_bucket_layout(layout: Sequence[Sequence[int]] | None) -> Iterator[None]:
    """Give a wrapper that is constructed inside the block the buckets from `read_bucket_layout`.

    They are ignored if None, or if the wrapper has another number of parameters.
    """

    def assign_buckets(compute: Handler, parameters: list[Tensor], limits: list[int], *args: Any) -> Any:
        if layout is None or sum(map(len, layout)) != len(parameters):
            return compute(parameters, limits, *args)
        return [list(bucket) for bucket in reversed(layout)], [limits[-1]] * len(layout)  # DDP reverses them.

    with _ASSIGN_BUCKETS.apply(assign_buckets):
        yield


@contextmanager
def skip_equal_broadcast(are_equal: Callable[[list[Tensor]], bool]) -> Iterator[None]:
    """Keep a wrapper of the default group from broadcasting parameters that `are_equal` on all ranks."""

    def sync_states(broadcast: Handler, *args: Any, **options: Any) -> None:
        if not args and options["process_group"] is dist.group.WORLD:
            parameters = dict(options["module"].named_parameters())
            if are_equal(list(parameters.values())):
                options["params_and_buffers_to_ignore"] = {*options["params_and_buffers_to_ignore"], *parameters}
        broadcast(*args, **options)

    with _SKIP_BROADCAST.apply(sync_states):
        yield


def watch_initial_broadcasts(watch: Callable[[nn.Module], AbstractContextManager[None]]) -> None:
    """Make each new wrapper broadcast the parameters of its module inside `watch(module)`."""

    def sync_states(broadcast: Handler, module: nn.Module, *args: Any, **options: Any) -> None:
        with watch(module):
            broadcast(module, *args, **options)

    _WATCH_BROADCAST.install(sync_states)


@contextmanager
def watch_buffer_broadcasts(notify: Callable[[], None]) -> Iterator[None]:
    """Call `notify` inside the block before a wrapper broadcasts to all ranks, as it does with its buffers."""
    listeners = [notify]

    def wrap(broadcast: Handler) -> Handler:
        def notify_and_broadcast(group: dist.ProcessGroup, *args: Any, **options: Any) -> None:
            if listeners and group.size() == dist.get_world_size():
                listeners[0]()
            broadcast(group, *args, **options)

        return disable_dynamo(notify_and_broadcast)

    try:
        with _WATCH_BUFFERS.replace(wrap):
            yield
    finally:
        listeners.clear()  # A later patch, such as the step timer's, keeps this one in place.


def release_ddp(ddp: DistributedDataParallel) -> None:
    """Remove a wrapper's autograd hooks, and drop its reducer."""
    if ddp.reducer is not None:
        ddp._remove_autograd_hooks()  # type: ignore[no-untyped-call]
    vars(ddp).update(reducer=None, logger=None, process_group=None)


def attach_ddp(ddp: DistributedDataParallel, group: dist.ProcessGroup | None = None) -> None:
    """Make a wrapper reduce over the current default process group, without communicating.

    A released wrapper gets a new reducer for the parameters that now require gradients, and is then in the state of a
    new wrapper. Any other wrapper keeps its reducer and its buckets.
    """
    group = group or dist.distributed_c10d._get_default_group()
    if ddp.reducer is not None:
        ddp._update_process_group(group)  # type: ignore[no-untyped-call]
        return
    is_static = ddp.static_graph
    vars(ddp).update(
        process_group=group,
        require_backward_grad_sync=True,
        require_forward_param_sync=True,
        static_graph=False,
        _has_rebuilt_buckets=False,
    )
    parameters, is_sparse = ddp._build_params_for_reducer()
    names = ddp._build_debug_param_to_name_mapping(parameters)
    ddp._ddp_init_helper(parameters, is_sparse, names, is_static)
    if is_static:
        ddp._set_static_graph()
    hooks = ddp._comm_hooks
    ddp._comm_hooks = []
    for hook, state in hooks:
        ddp.register_comm_hook(state, hook)


def replace_buckets(ddp: DistributedDataParallel, layout: BucketLayout) -> None:
    """Give a wrapper a new reducer with the buckets from `read_bucket_layout`, without communicating."""
    group = ddp.process_group
    release_ddp(ddp)
    with impose_bucket_layout(layout):
        attach_ddp(ddp, group)


def has_hook_state(model: nn.Module) -> bool:
    """Return whether a communication hook anywhere in `model` keeps state between steps, as PowerSGD does."""
    wrappers = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
    return bool(list_hook_states(list_communication_hooks(wrappers)))


def list_communication_hooks(objects: Iterable[object]) -> list[tuple[Any, Any]]:
    """Return each communication hook with its state, for the DDP wrappers among some objects."""
    wrappers = {id(ddp): ddp for each in objects if issubclass(type(each), nn.Module) and (ddp := find_ddp(each))}  # type: ignore[arg-type]
    return [hook for ddp in wrappers.values() for hook in getattr(ddp, "_comm_hooks", ())]


def list_hook_states(hooks: Iterable[tuple[Any, Any]]) -> list[Any]:
    """Return the states in a result of `list_communication_hooks` that can change."""
    constant = dist.ProcessGroup | int | float | str | None
    return [state for _, state in hooks if not isinstance(state, constant)]


def read_needed_layouts(wrappers: Sequence[DistributedDataParallel], world_size: int) -> list[BucketLayout | None]:
    """Do `read_bucket_layout` for the wrappers if a new process needs their buckets to compute the same. Collective.

    With two ranks, a sum does not depend on the order. A communication hook keeps its state by bucket.
    """
    is_needed = world_size > 2 or list_hook_states(list_communication_hooks(wrappers))
    return list(map(read_bucket_layout, wrappers)) if is_needed else []


def find_attach_obstacle(ddp: DistributedDataParallel) -> str | None:
    """Return the obstacle that keeps a wrapper from being given a new reducer, or None."""
    obstacles = {
        "uses mixed_precision": ddp.mixed_precision is not None,
        "uses delay_all_reduce_named_params": bool(ddp._delay_all_reduce_params),
        "uses the Python reducer": ddp._use_python_reducer,
    }
    return next((f"a DDP wrapper {name}" for name, applies in obstacles.items() if applies), None)


def find_hook_obstacle(ddp: DistributedDataParallel, hook: Callable[..., Any]) -> str | None:
    """Return a noun phrase for the feature that keeps a communication hook from getting all gradients, or None."""
    parameters, is_sparse = ddp._build_params_for_reducer()  # type: ignore[no-untyped-call]
    registered = ddp._get_ddp_logging_data().get("comm_hook")  # type: ignore[no-untyped-call]  # Also a built-in one.
    obstacles = {
        "mixed_precision": ddp.mixed_precision is not None,
        "delay_all_reduce_named_params": bool(ddp._delay_all_reduce_params),
        "skip_all_reduce_unused_params": ddp.skip_all_reduce_unused_params,
        "the Python reducer": ddp._use_python_reducer,
        f"a communication hook of its own ({registered})": bool(registered) and (hook, None) not in ddp._comm_hooks,
        "sparse gradients": any(is_sparse),
        "complex parameters": any(parameter.is_complex() for parameter in parameters),
        "parameters on several devices": len({parameter.device for parameter in parameters}) > 1,
    }
    return next((name for name, applies in obstacles.items() if applies), None)


def ensure_hook(ddp: DistributedDataParallel, hook: Callable[..., Any]) -> None:
    """Register a communication hook without state, unless the wrapper has it already."""
    if (hook, None) not in ddp._comm_hooks:
        ddp.register_comm_hook(None, hook)


def list_reduced_parameters(ddp: DistributedDataParallel) -> list[Tensor]:
    """Return the parameters in a wrapper's buckets. This briefly needs memory for one more copy of the gradients."""
    return [parameter for bucket in ddp.reducer._get_zeros_like_grad_buckets() for parameter in bucket.parameters()]


def rebuild_buckets(ddp: DistributedDataParallel) -> None:
    """Build the final buckets now, in the order of the last backward pass. Collective."""
    if ddp.reducer._rebuild_buckets():
        ddp._has_rebuilt_buckets = True


def discard_gradient_order(ddp: DistributedDataParallel) -> None:
    """Keep the next forward pass from rebuilding the buckets in the order of the last backward pass."""
    ddp.reducer._reset_state()


def exclude_from_ddp(module: nn.Module, names: Iterable[str]) -> None:
    """Make a later wrapper of `module` ignore these parameters and buffers."""
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, names)  # type: ignore[no-untyped-call]
