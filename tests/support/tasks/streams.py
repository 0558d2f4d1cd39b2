"""Streams of numbered samples, and a task whose weights show in which step each sample was trained on."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset

from disttrain_runtime.task import Task

BATCH_SIZE, WIDTH = 6, 256
Sample = tuple[Tensor, int]


def make_sample(number: int) -> Sample:
    return nn.functional.one_hot(torch.tensor(number), WIDTH).float(), number


class Plain(IterableDataset[Sample]):
    """Has no state. Passes after the first are reversed."""

    def __init__(self, numbers: Sequence[int]) -> None:
        self.numbers, self.epoch = numbers, 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[Sample]:
        return map(make_sample, reversed(self.numbers) if self.epoch else self.numbers)


class Stateful(IterableDataset[Sample]):
    """Continues where it was, and prints where that is."""

    def __init__(self, numbers: Sequence[int]) -> None:
        self.numbers, self.offset = numbers, 0

    def state_dict(self) -> dict[str, Any]:
        return {"offset": torch.tensor(self.offset)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.offset = int(state["offset"])

    def __iter__(self) -> Iterator[Sample]:
        print(f"opened at {self.offset}")
        while self.offset < len(self.numbers):
            self.offset += 1
            yield make_sample(self.numbers[self.offset - 1])


class Inexact(Stateful):
    """Counts a sample only when the next one is requested, so its state would repeat one."""

    def __iter__(self) -> Iterator[Sample]:
        while self.offset < len(self.numbers):
            yield make_sample(self.numbers[self.offset])
            self.offset += 1


class ShuffledPart(Stateful):
    """Shuffles all numbers with the global generator when a pass begins, and then takes its part of them."""

    def __init__(self, samples: int, index: int, parts: int) -> None:
        super().__init__(())
        self.samples, self.selection = samples, slice(index, None, parts)

    def __iter__(self) -> Iterator[Sample]:
        self.numbers = random.sample(range(self.samples), self.samples)[self.selection]
        yield from super().__iter__()


class Unseeded(IterableDataset[Sample]):
    def __iter__(self) -> Iterator[Sample]:
        generator = random.Random()
        return (make_sample(generator.randrange(WIDTH)) for _ in count())


class Endless(IterableDataset[Sample]):
    """Draws from the global generator."""

    def __iter__(self) -> Iterator[Sample]:
        return (make_sample(int(torch.randint(WIDTH, ()))) for _ in count())


def list_part(samples: int, index: int, parts: int) -> range:
    """Return the numbers of one part. The first part is longer than the others."""
    bounds = [0, *(samples * (n + 2) // (parts + 1) for n in range(parts))]
    return range(bounds[index], bounds[index + 1])


def build(
    kind: str, samples: int = 200, steps: int = 30, loaders: int = 0, kill_at: int = -1, marker: Path | None = None
) -> Task:
    """Build the task. The first rank that trains on the sample `kill_at` creates the file `marker` and dies."""
    streams = {
        "plain": Plain(range(samples)),
        "stateful": Stateful(range(samples)),
        "inexact": Inexact(range(samples)),
        "unseeded": Unseeded(),
        "endless": Endless(),
        "empty": Plain(()),
        "by-rank": Plain(range(int(os.environ.get("RANK", "0")), samples, 2)),
        "parts": lambda index, parts: Stateful(list_part(samples, index, parts)),
        "shuffled-parts": partial(ShuffledPart, samples),
        "same-parts": lambda index, parts: Plain(range(samples)),
    }

    def loss(outputs: Tensor, numbers: Tensor) -> Tensor:
        if marker is not None and kill_at in numbers and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return -outputs.mean()

    return Task(
        model=make_model(),
        train_data=streams[kind],
        loss=loss,
        optimizer=partial(torch.optim.SGD, lr=1.0, momentum=0.9),
        batch_size=BATCH_SIZE,
        steps=steps,
        num_loader_workers=loaders,
    )


def build_with_short_part() -> Task:
    """Build a task with batch normalization whose first part ends after two of ten steps."""
    return Task(
        model=nn.Sequential(nn.BatchNorm2d(1), nn.Flatten(), nn.Linear(4, 2)),
        train_data=lambda index, parts: [(torch.full((1, 2, 2), n + index / 2), 0) for n in range(20 if index else 4)],
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.1),
        batch_size=4,
        steps=10,
    )


def make_model() -> nn.Module:
    model = nn.Sequential(nn.Linear(WIDTH, 2, bias=False))
    nn.init.zeros_(model[0].weight)
    return model


def train_on(batches: Sequence[Sequence[int]]) -> Tensor:
    """Return the weights that a plain loop reaches with these batches of sample numbers."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9)
    for numbers in batches:
        optimizer.zero_grad()
        (-model(torch.stack([make_sample(number)[0] for number in numbers])).mean()).backward()
        optimizer.step()
    return model.state_dict()["0.weight"]
