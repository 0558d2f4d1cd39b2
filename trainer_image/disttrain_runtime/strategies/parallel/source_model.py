"""Validation of the task's model before a parallel plan shards a copy of it."""

from __future__ import annotations

from torch import Tensor, nn

from disttrain_runtime.errors import TaskError


def check_state_is_tensors(model: nn.Module) -> None:
    """Raise `TaskError` if the model's state dict has an entry that is not a tensor."""
    for name, value in model.state_dict().items():
        if not isinstance(value, Tensor):
            raise TaskError(
                f"Task: state_dict entry {name!r} is a {type(value).__name__}, but sharded training supports only "
                "tensors. Register it as a buffer or remove spec.strategy.parallelism."
            )
