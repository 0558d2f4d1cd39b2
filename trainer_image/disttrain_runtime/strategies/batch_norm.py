"""Batch normalisation fails on a single value, and the smallest batch comes at the end of an epoch: that is said before the first step."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task


class BatchNormCheck:
    """Of a model. Those that see images have many values in each sample, unless everything was pooled before them."""

    def __init__(self, model: nn.Module) -> None:
        self._all = [m for m in model.modules() if isinstance(m, _BatchNorm) and m.training]
        self._seen, self._single = False, False
        self._hooks = [m.register_forward_pre_hook(self._see) for m in self._all]

    def _see(self, norm: nn.Module, given: tuple[Any, ...]) -> None:
        if not norm.training:
            return
        values = given[0] if given else None
        self._seen = True
        self._single |= isinstance(values, Tensor) and values.numel() == values.shape[0] * values.shape[1]

    def remove_hooks(self) -> None:
        """Look no more."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def validate(self, task: Task, replicas: int, accumulate: int) -> None:
        """Raises TaskError where some pass would have a single value. Of a model that has not run yet its kinds must tell."""
        self.remove_hooks()
        single = self._single if self._seen else any(isinstance(m, nn.BatchNorm1d) for m in self._all)
        smallest = len(task.train_data) % task.batch_size or task.batch_size
        if not single or smallest // max(1, replicas) // accumulate >= 2:
            return
        parts = f" in {accumulate} parts" if accumulate > 1 else ""
        raise TaskError(
            f"Task: batch normalisation needs 2 samples per replica, but the smallest batch has {smallest} for {replicas}{parts} "
            f"({len(task.train_data)} samples in batches of {task.batch_size}): choose another batch_size"
        )
