"""The digests of a stream's samples, and how it is read."""

from __future__ import annotations

from copy import deepcopy
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import numpy as np
import torch

from disttrain_runtime.task.loop.stream_reader import NO_SAMPLES, StreamSource, digest_samples

pytestmark = pytest.mark.torch


def test_digest_depends_only_on_contents() -> None:
    def make_samples(n: int) -> list[object]:
        tensors = [torch.full((3, 2), n)[:, 0], torch.tensor(n).bfloat16()]
        arrays = [np.array([n]), np.array([str(n) * 9], dtype=object)]
        return [n, str(n), bytes([n]), *tensors, *arrays, {"a": [n]}, SimpleNamespace(x=n, opaque=object())]

    for one, other in zip(make_samples(1), make_samples(2), strict=True):
        assert digest_samples([one]) == digest_samples([deepcopy(one)]) != digest_samples([other])
    assert digest_samples([]) == NO_SAMPLES != digest_samples([None])


def test_stream_that_is_its_own_iterator_is_not_rewound() -> None:
    class Counter:
        def __iter__(self) -> Counter:
            self.count = 0
            return self

        def __next__(self) -> int:
            self.count += 1
            return self.count

    reader = StreamSource(Counter(), 0).open(0, 1, 0)
    assert [reader.read(2), reader.read(2)] == [[1, 2], [3, 4]]


@pytest.mark.parametrize("is_counted", [True, False])
def test_limit_that_the_state_lacks_is_noticed(is_counted: bool) -> None:
    class Window:
        position = 0

        def __iter__(self):
            for _ in range(10 - self.position * is_counted):
                self.position += 1
                yield self.position

        def state_dict(self):
            return {"position": self.position}

        def load_state_dict(self, state):
            self.position = state["position"]

    reader = StreamSource(Window(), 0).open(0, 1, 0)
    reader.read(2)
    state, samples = reader.encode_state(), reader.read(2)
    resumed = StreamSource(Window(), 0).open(0, 1, 0, 1, reader.add_counts(state))

    assert resumed.read(2) == samples
    assert resumed.has_lost_counts() != is_counted
