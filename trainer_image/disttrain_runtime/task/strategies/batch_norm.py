"""An early check that every batch is large enough for the model's batch norm layers.

Batch norm fails on a single value per channel. The smallest batch is the last one of an epoch, so without this check
the job would fail only after an epoch of training.
"""

from __future__ import annotations

from collections.abc import Sized
from typing import Any

from torch import Tensor, nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.torch_compat.modules import BatchNormBase


class BatchNormCheck:
    """Observes the inputs of batch norm layers during warm-up, and then validates the batch size.

    A layer whose input has spatial dimensions gets several values per channel from one sample, and needs no minimum.
    """

    def __init__(self, model: nn.Module) -> None:
        self._layers = [m for m in model.modules() if isinstance(m, BatchNormBase) and m.training]
        self._observed = False
        self._has_scalar_channels = False
        self._hooks = [m.register_forward_pre_hook(self._observe) for m in self._layers]

    def _observe(self, norm: nn.Module, inputs: tuple[Any, ...]) -> None:
        if not norm.training:
            return
        values = inputs[0] if inputs else None
        self._observed = True
        self._has_scalar_channels |= isinstance(values, Tensor) and values.numel() == values.shape[0] * values.shape[1]

    def remove_hooks(self) -> None:
        """Stop observing forward passes."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def validate(self, task: Task, replicas: int, accumulate: int) -> None:
        """Check the smallest microbatch of the job. If no forward pass was observed, judge by the layer types.

        Raises:
            TaskError: A batch norm layer would get a single value per channel.
        """
        self.remove_hooks()
        has_scalar_channels = (
            self._has_scalar_channels if self._observed else any(isinstance(m, nn.BatchNorm1d) for m in self._layers)
        )
        smallest = task.smallest_batch_size
        if not has_scalar_channels or smallest // max(1, replicas) // accumulate >= 2:
            return
        microbatches = f" and {accumulate} microbatches" if accumulate > 1 else ""
        samples = f"{len(task.train_data)} samples" if isinstance(task.train_data, Sized) else "a stream"
        raise TaskError(
            f"Task: batch normalization needs 2 samples per replica, but the smallest batch has {smallest} for "
            f"{replicas} replica{'' if replicas == 1 else 's'}{microbatches} ({samples} in "
            f"batches of {task.batch_size}). Choose another batch_size."
        )
