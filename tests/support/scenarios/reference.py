"""A plain training loop in one process, and a comparison of what a strategy has trained with its result."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import default_collate

from disttrain_runtime.task import Task
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.sampler import SampleOrder, split_range

Weights = Mapping[str, Tensor]
TOLERANCE = 1e-3
"""By what fraction of its change during training a tensor may differ from the reference."""
_ROUNDING = 2e-7
"""The difference per element that is allowed in addition, for tensors whose true gradient is zero."""


def copy_weights(task: Task) -> dict[str, Tensor]:
    return {name: value.detach().clone() for name, value in task.model.state_dict().items()}


def train_reference(
    task: Task, replicas: int = 1, microbatches: int = 1
) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Train the task's model in place, with the sample order of seed 0. Return its state dict before and after.

    Args:
        task: Its samples are dicts for a model that returns its loss, or pairs for the task's loss.
        replicas: Into how many equal parts a batch is split, for batch normalization and random layers. Each part
            draws the random numbers of one replica, and the buffers follow the first part, as in DDP.
        microbatches: Into how many equal parts the batch of a replica is split. Each of them updates the buffers.
    """
    model, initial = task.model.train(), copy_weights(task)
    optimizer: Any = task.optimizer(model.parameters())
    order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
    for step in range(task.total_steps):
        optimizer.zero_grad()
        for replica in range(replicas):
            buffers = [buffer.clone() for buffer in model.buffers()]
            samples = [task.train_data[index] for index in order.batch_slice(step, replica, replicas).indices]
            reseed(0, RngStream.MODEL, step, replica)
            for first, end in (split_range(len(samples), part, microbatches) for part in range(microbatches)):
                loss = _compute_loss(task, (task.collate or default_collate)(samples[first:end]))
                (loss / replicas / microbatches).backward()
            if replica:
                for buffer, saved in zip(model.buffers(), buffers, strict=True):
                    buffer.copy_(saved)
        optimizer.step()
    return initial, copy_weights(task)


def sum_clipped_gradients(task: Task, indices: Iterable[int], bound: float) -> list[Tensor]:
    """Return the sums of DP-SGD for the trainable parameters by its formula, with each sample collated alone."""
    parameters = [parameter for parameter in task.model.parameters() if parameter.requires_grad]
    sums = [torch.zeros_like(parameter) for parameter in parameters]
    for index in indices:
        loss = _compute_loss(task, (task.collate or default_collate)([task.train_data[index]]))
        gradients = torch.autograd.grad(loss, parameters, allow_unused=True, materialize_grads=True)
        norm = float(torch.stack([gradient.square().sum() for gradient in gradients]).sum().sqrt())
        for total, gradient in zip(sums, gradients, strict=True):
            total += gradient * min(1.0, bound / (norm + 1e-6))
    return sums


def _compute_loss(task: Task, batch: Any) -> Tensor:
    if isinstance(batch, Mapping):
        return task.model(**batch).loss
    inputs, targets = batch
    return task.loss(task.model(**inputs) if isinstance(inputs, Mapping) else task.model(inputs), targets)


def find_differences(actual: Weights, initial: Weights, expected: Weights) -> list[str]:
    """Describe each tensor that differs from the reference by more than `TOLERANCE` of its change."""
    if actual.keys() != expected.keys():
        return [f"{name} is in only one of the state dicts" for name in sorted(actual.keys() ^ expected.keys())]
    differences = []
    for name, value in expected.items():
        error, change = (float(torch.dist(other[name].double(), value.double())) for other in (actual, initial))
        if not error <= TOLERANCE * change + _ROUNDING * value.numel() ** 0.5:
            differences.append(f"{name} is off by {error:.3g} after a change of {change:.3g}")
    return differences


def assert_matches_reference(actual: Weights, task: Task, replicas: int = 1) -> None:
    """Assert that a full state dict is what `train_reference` makes of this untrained task."""
    differences = find_differences(actual, *train_reference(task, replicas))
    assert not differences, "\n".join(differences)
