"""Carries the gradient buckets of a framework's `DistributedDataParallel` wrapper over to a new wrapper.

A new wrapper uses provisional buckets in its first step and then rebuilds them. With three or more ranks, the order in
which an element is summed depends on its position in its bucket. The first step after a recovery is therefore
bit-identical to that of an undisturbed run only if the new wrapper starts with the rebuilt buckets.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parallel import distributed as ddp_module

from disttrain_runtime.system.patching import patch_attribute

BucketLayout = list[list[int]]
"""The indices of the parameters in each bucket, in the order in which the buckets are reduced."""


def find_ddp(model: nn.Module | None) -> DistributedDataParallel | None:
    """Return `model` if it is a DDP wrapper, also inside that of torch.compile."""
    model = getattr(model, "_modules", {}).get("_orig_mod", model)
    return model if isinstance(model, DistributedDataParallel) else None


def read_bucket_layout(ddp: DistributedDataParallel) -> BucketLayout | None:
    """Return the buckets of all later steps, or None if they never change. Collective.

    Call this between the first backward pass and the optimizer step. It rebuilds the buckets, as the next forward pass
    would, and briefly needs memory for one more copy of the gradients.
    """
    if ddp.find_unused_parameters or ddp.static_graph or ddp._use_python_reducer:
        return None
    if ddp.reducer._rebuild_buckets():
        ddp._has_rebuilt_buckets = True
    parameters, _ = ddp._build_params_for_reducer()  # type: ignore[no-untyped-call]
    indices = {id(parameter): index for index, parameter in enumerate(parameters)}
    buckets = [bucket.parameters() for bucket in ddp.reducer._get_zeros_like_grad_buckets()]
    if any(id(parameter) not in indices for bucket in buckets for parameter in bucket):
        return None  # The script has frozen parameters since it was wrapped.
    return [[indices[id(parameter)] for parameter in bucket] for bucket in buckets]


@contextmanager
def impose_bucket_layout(layout: Sequence[Sequence[int]] | None, *, skip_broadcast: bool = False) -> Iterator[None]:
    """Give the DDP wrapper that is constructed inside the block the buckets that `read_bucket_layout` returned.

    Args:
        layout: The buckets. They are ignored if None, or if the wrapper has another number of parameters.
        skip_broadcast: Whether to leave out the broadcast of rank zero's weights, because the ranks get them otherwise.
    """
    compute = dist._compute_bucket_assignment_by_size  # type: ignore[attr-defined]

    def assign_buckets(parameters: list[Tensor], limits: list[int], *args: Any) -> Any:
        if layout is None or sum(map(len, layout)) != len(parameters):
            return compute(parameters, limits, *args)
        return [list(bucket) for bucket in reversed(layout)], [limits[-1]] * len(layout)  # DDP reverses them.

    with ExitStack() as patches:
        patches.enter_context(patch_attribute(dist, "_compute_bucket_assignment_by_size", assign_buckets))
        if skip_broadcast:
            patches.enter_context(patch_attribute(ddp_module, "_sync_module_states", lambda *_, **__: None))
        yield


def release_ddp(ddp: DistributedDataParallel) -> None:
    """Remove a wrapper's autograd hooks, and drop the references that would keep its failed process group alive."""
    if ddp.reducer is not None:
        ddp._remove_autograd_hooks()  # type: ignore[no-untyped-call]
    vars(ddp).update(reducer=None, logger=None, process_group=None)
