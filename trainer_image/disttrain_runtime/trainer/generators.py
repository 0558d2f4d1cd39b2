"""The global generators of torch, numpy and Python, started anew from a key at every step."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import cache

import numpy as np
import torch

from disttrain_runtime.trainer.rng import Stream, key


def reseed(seed: int, stream: Stream, step: int, rank: int) -> None:
    """Start torch's, numpy's and Python's global generators from (seed, step, rank)."""
    bits = key(seed, stream, step, rank)
    reseed_torch(bits)
    np.random.seed(bits >> 32)  # as many bits as torch takes on a CPU; the way for more costs 0.1 ms in each step
    random.seed(bits)


def reseed_torch(bits: int) -> None:
    """`torch.manual_seed`. Where there is no GPU, without noting the caller's stack for one that may come: a third of a millisecond."""
    if _has_gpu():
        torch.manual_seed(bits)
    else:
        torch.default_generator.manual_seed(bits)


def rewinding() -> Callable[[], None]:
    """What brings them back to where they are now. Torch's must not have drawn anything since it was started anew."""
    seed, state, words = torch.initial_seed(), random.getstate(), np.random.get_state()

    def rewind() -> None:
        reseed_torch(seed)
        random.setstate(state)
        np.random.set_state(words)

    return rewind


@cache
def _has_gpu() -> bool:
    """Asked once: it is asked in every step."""
    return torch.cuda.is_available()
