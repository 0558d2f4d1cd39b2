"""Classify handwritten digits with a small convolutional network.

This is the smallest complete example. `build` returns a `Task` that describes the model, data and optimizer, and the
runtime supplies the distributed training loop, checkpoints and recovery. The 1,797 images ship with scikit-learn.
"""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset

from disttrain_runtime.task import Task

TEST_EVERY = 5  # Every fifth image, after a fixed shuffle, goes into the test set.


class Digits(Dataset[tuple[Tensor, Tensor]]):
    """Images of shape (1, 8, 8) and their labels.

    With `shift`, each image is translated by up to one pixel at random. The runtime seeds torch's generator for every
    step, so a step that is repeated after a failure sees the same augmentation.
    """

    def __init__(self, images: Tensor, labels: Tensor, *, shift: bool) -> None:
        self.images, self.labels, self.shift = images, labels, shift

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        image = self.images[index]
        if self.shift:
            row, column = torch.randint(0, 3, (2,)).tolist()
            image = functional.pad(image, (1, 1, 1, 1))[:, row : row + 8, column : column + 8]
        return image, self.labels[index]


def load_data() -> tuple[Digits, Digits]:
    """Return the training set and the test set."""
    digits = load_digits()
    order = np.random.default_rng(0).permutation(len(digits.target))
    images = torch.tensor(digits.images[order], dtype=torch.float32).unsqueeze(1) / 16.0
    labels = torch.tensor(digits.target[order], dtype=torch.int64)
    is_test = torch.arange(len(labels)) % TEST_EVERY == 0
    train_data = Digits(images[~is_test], labels[~is_test], shift=True)
    test_data = Digits(images[is_test], labels[is_test], shift=False)
    return train_data, test_data


def build_model(width: int) -> nn.Module:
    """Build a network that maps images of shape (batch, 1, 8, 8) to logits of shape (batch, 10)."""
    return nn.Sequential(
        nn.Conv2d(1, width, 3, padding=1), nn.ReLU(),
        nn.Conv2d(width, width, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(width, 2 * width, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Dropout(0.3), nn.Linear(8 * width, 10),
    )  # fmt: skip


def is_correct(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return whether each prediction is correct. The runtime averages this over the samples of all workers."""
    return outputs.argmax(dim=1) == targets


def build(epochs: int = 60, batch_size: int = 96, lr: float = 0.004, width: int = 32) -> Task:
    """Build the task. Each parameter can be set in the job's `spec.args`, for example `--batch-size 64`.

    Args:
        epochs: Number of passes over the training set.
        batch_size: Global batch size, summed over all workers.
        lr: Initial learning rate. It decays to zero on a cosine schedule.
        width: Number of channels of the first convolution.
    """
    train_data, test_data = load_data()
    steps = epochs * math.ceil(len(train_data) / batch_size)
    return Task(
        model=build_model(width),
        train_data=train_data,
        eval_data=test_data,
        loss=functional.cross_entropy,
        metrics={"accuracy": is_correct},
        optimizer=partial(torch.optim.AdamW, lr=lr),
        schedule=partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=steps),
        batch_size=batch_size,
        epochs=epochs,
    )
