"""Tests that random generators are created again from their state."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest

pytest.importorskip("torch")

import numpy as np
import torch

from disttrain_runtime.recovery.tracking.kinds import decode_generator, encode_generator, make_generator, read_generator

pytestmark = pytest.mark.torch

GENERATORS: dict[str, Callable[[int], Any]] = {
    "python": random.Random,
    "torch": lambda seed: torch.Generator().manual_seed(seed),
    "numpy": np.random.default_rng,
    "numpy-mersenne": lambda seed: np.random.Generator(np.random.MT19937(seed)),
    "numpy-legacy": np.random.RandomState,
}


@pytest.mark.parametrize("name", GENERATORS)
def test_generator_is_restored(name: str) -> None:
    original, live = GENERATORS[name](1), GENERATORS[name](2)
    encoded = encode_generator(original)
    assert decode_generator(encoded, live) is live
    for restored in (live, decode_generator(encoded, None), make_generator(read_generator(original), "cpu")):
        assert type(restored) is type(original) and encode_generator(restored) == encoded


def test_generator_of_another_library_is_unchanged() -> None:
    live = decode_generator(encode_generator(torch.Generator()), random.Random(1))
    assert live.getstate() == random.Random(1).getstate()
