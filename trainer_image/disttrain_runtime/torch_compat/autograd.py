"""The state of the autograd engine, and what the nodes of its graph have saved."""

from __future__ import annotations

from operator import attrgetter

import torch

get_input_metadata = attrgetter("_input_metadata")
get_saved_other = attrgetter("_saved_other")
get_saved_reduction = attrgetter("_saved_reduction")
get_saved_self_sym_numel = attrgetter("_saved_self_sym_numel")
get_saved_target = attrgetter("_saved_target")
get_saved_total_weight = attrgetter("_saved_total_weight")


def is_backward_running() -> bool:
    """Return whether this thread is in a backward pass, by the same test as `ModuleTracker.is_bw`."""
    return torch._C._current_graph_task_id() != -1


def is_transform_active() -> bool:
    """Return whether a transform of `torch.func`, such as `vmap`, is running."""
    return torch._C._are_functorch_transforms_active()
