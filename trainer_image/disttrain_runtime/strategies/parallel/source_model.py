"""The task's own model where ranks train parts of a copy of it: what it must be."""

from __future__ import annotations

from torch import Tensor, nn

from disttrain_runtime.errors import TaskError


def check_state_is_tensors(model: nn.Module) -> None:
    """Raises TaskError for a state that has something else in it."""
    for name, value in model.state_dict().items():
        if not isinstance(value, Tensor):
            raise TaskError(
                f"Task: the model's state has {name!r}, a {type(value).__name__}: only tensors can be told from rank to rank where a model is "
                "cut; leave strategy.parallelism out, or keep it in a buffer"
            )
