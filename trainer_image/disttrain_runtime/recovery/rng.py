"""Randomness as a pure function of (seed, step, rank): nothing to save, nothing to restore.

Every step starts all generators anew from a key (see `generators`), so a step that is run again, here or on a
replacement, draws the same numbers. The key is a splitmix64 chain: fixed by its definition, not by a library's version.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from enum import IntEnum
from functools import cache

import numpy as np
import torch

RNG_SCHEME = "splitmix64-1"
"""Written into checkpoints: an image with another scheme must not continue this one's order."""

_MASK = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_FIRST = 0xBF58476D1CE4E5B9
_SECOND = 0x94D049BB133111EB


_TURNS = 6
"""Of the Feistel network: four make it look random, two more are cheap."""


class RngStream(IntEnum):
    """Independent sources, so that fetching data in another process does not shift the model's dropout."""

    BUILD = 1
    DATA = 2
    MODEL = 3
    ORDER = 4


def derive_key(seed: int, *parts: int) -> int:
    """64 well-mixed bits from a seed and any integers."""
    state = extend_key(0, seed)
    for part in parts:
        state = extend_key(state, part)
    return state


def extend_key(state: int, part: int) -> int:
    """A key with one part more: `further(key(seed, a), b) == key(seed, a, b)`. For many keys that begin alike."""
    value = (
        (state ^ (part & _MASK)) + _GOLDEN
    ) & _MASK  # the part unmixed: mixed, it would cancel a seed of the same value
    value = ((value ^ (value >> 30)) * _FIRST) & _MASK
    value = ((value ^ (value >> 27)) * _SECOND) & _MASK
    return value ^ (value >> 31)


Indices = np.ndarray[tuple[int], np.dtype[np.int64]]


def permutation(seed: int, epoch: int, samples: int) -> Indices:
    """The order of an epoch: indices sorted by the hash of their place, the same for ever and everywhere."""
    places = np.arange(samples, dtype=np.uint64) * np.uint64(_GOLDEN) + np.uint64(
        derive_key(seed, RngStream.ORDER, epoch)
    )
    return np.argsort(_mixed(places), kind="stable").astype(np.int64)


def part_of_order(seed: int, epoch: int, samples: int, first: int, end: int) -> Indices:
    """The indices at these places of an epoch too long to be sorted: a permutation as well, computed place by place.

    Black and Rogaway 2002, "Ciphers with Arbitrary Finite Domains": a Feistel network over the next even number of bits, walked until the
    result is an index; four times on average at most.
    """
    half = ((samples - 1).bit_length() + 1) // 2 or 1
    shift, low = np.uint64(half), np.uint64((1 << half) - 1)
    keys = [np.uint64(derive_key(seed, RngStream.ORDER, epoch, turn)) for turn in range(_TURNS)]
    found = np.arange(first, end, dtype=np.uint64)
    outside = np.ones(len(found), dtype=bool)
    while outside.any():
        left, right = found[outside] >> shift, found[outside] & low
        for secret in keys:
            left, right = right, left ^ (_mixed(secret ^ right) & low)
        found[outside] = (left << shift) | right
        outside = found >= samples
    return found.astype(np.int64)


def _mixed(values: np.ndarray[tuple[int], np.dtype[np.uint64]]) -> np.ndarray[tuple[int], np.dtype[np.uint64]]:
    """As `further` mixes one."""
    values = values + np.uint64(_GOLDEN)
    values = (values ^ (values >> np.uint64(30))) * np.uint64(_FIRST)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(_SECOND)
    return values ^ (values >> np.uint64(31))


def reseed(seed: int, stream: RngStream, step: int, rank: int) -> None:
    """Start torch's, numpy's and Python's global generators from (seed, step, rank)."""
    bits = derive_key(seed, stream, step, rank)
    reseed_torch(bits)
    np.random.seed(bits >> 32)  # as many bits as torch takes on a CPU; the way for more costs 0.1 ms in each step
    random.seed(bits)


def reseed_torch(bits: int) -> None:
    """`torch.manual_seed`. Where there is no GPU, without noting the caller's stack for one that may come: a third of a millisecond."""
    if _has_gpu():
        torch.manual_seed(bits)
    else:
        torch.default_generator.manual_seed(bits)


def capture_rng_state() -> Callable[[], None]:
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
