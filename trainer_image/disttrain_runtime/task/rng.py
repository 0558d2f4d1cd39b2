"""Derives all randomness from (seed, step, rank), so that there is no generator state to save or restore.

Each step reseeds the global generators from a key. A step that is repeated, on the same rank or on its replacement,
therefore draws the same numbers. Keys come from a splitmix64 chain, which does not depend on any library version.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import cache

import torch
from torch import Tensor

from disttrain_contract.compat import IntEnum

try:
    import numpy.random as numpy_random
except ImportError:  # torch does not require NumPy.
    numpy_random = None  # type: ignore[assignment]

RNG_SCHEME = "splitmix64-1"
"""Recorded in checkpoints, so that an image with another scheme does not continue this one's sample order."""

_MASK = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_FIRST = 0xBF58476D1CE4E5B9
_SECOND = 0x94D049BB133111EB


_FEISTEL_ROUNDS = 6
"""Four rounds make a Feistel network look random, and two more are cheap."""


class RngStream(IntEnum):
    """Independent streams, so that loading data in another process does not shift the model's dropout masks."""

    BUILD = 1
    DATA = 2
    MODEL = 3
    ORDER = 4
    STREAM = 7


def derive_key(seed: int, *parts: int) -> int:
    """Return 64 well-mixed bits for a seed and any number of integers."""
    state = extend_key(0, seed)
    for part in parts:
        state = extend_key(state, part)
    return state


def extend_key(state: int, part: int) -> int:
    """Append one integer to a key: `extend_key(derive_key(seed, a), b) == derive_key(seed, a, b)`."""
    # `part` is not mixed first, because it would then cancel a seed of the same value.
    value = ((state ^ (part & _MASK)) + _GOLDEN) & _MASK
    value = ((value ^ (value >> 30)) * _FIRST) & _MASK
    value = ((value ^ (value >> 27)) * _SECOND) & _MASK
    return value ^ (value >> 31)


def permutation(seed: int, epoch: int, samples: int) -> Tensor:
    """Return the sample order of an epoch, of shape (samples,). Indices are sorted by a hash of their position."""
    key = _to_signed(derive_key(seed, RngStream.ORDER, epoch))
    positions = torch.arange(samples, device="cpu") * _to_signed(_GOLDEN) + key
    return torch.argsort(_mix(positions) ^ _to_signed(1 << 63), stable=True)  # Sorts them as unsigned numbers.


def permutation_slice(seed: int, epoch: int, samples: int, first: int, end: int) -> Tensor:
    """Return the positions `first` to `end` of a permutation that is too large to sort in memory.

    This is the cycle-walking Feistel cipher of Black and Rogaway 2002, "Ciphers with Arbitrary Finite Domains". The
    network covers the next even number of bits and is applied until the result is a valid index, at most four times on
    average.
    """
    half = ((samples - 1).bit_length() + 1) // 2 or 1
    low = (1 << half) - 1
    keys = [_to_signed(derive_key(seed, RngStream.ORDER, epoch, number)) for number in range(_FEISTEL_ROUNDS)]
    indices = torch.arange(first, end, device="cpu")
    outside = torch.ones_like(indices, dtype=torch.bool)
    while outside.any():
        left = indices[outside] >> half
        right = indices[outside] & low
        for round_key in keys:
            left, right = right, left ^ (_mix(right ^ round_key) & low)
        indices[outside] = (left << half) | right
        outside = indices >= samples
    return indices


def _mix(values: Tensor) -> Tensor:
    """Apply the splitmix64 mixing function of `extend_key` to each element. torch has no arithmetic for uint64."""
    values = values + _to_signed(_GOLDEN)
    values = (values ^ _shift_right(values, 30)) * _to_signed(_FIRST)
    values = (values ^ _shift_right(values, 27)) * _to_signed(_SECOND)
    return values ^ _shift_right(values, 31)


def _shift_right(values: Tensor, bits: int) -> Tensor:
    """Shift int64 values as if they were unsigned."""
    return (values >> bits) & (_MASK >> bits)


def _to_signed(value: int) -> int:
    return value - (1 << 64) if value >> 63 else value


def reseed(seed: int, stream: RngStream, step: int, rank: int) -> None:
    """Seed the global generators of torch, NumPy and Python from (seed, stream, step, rank)."""
    bits = derive_key(seed, stream, step, rank)
    reseed_torch(bits)
    if numpy_random is not None:
        numpy_random.seed(bits >> 32)  # torch also uses 32 bits on a CPU. A wider seed costs 0.1 ms per step.
    random.seed(bits)


def reseed_torch(bits: int) -> None:
    """Seed torch's generators.

    Without a GPU this avoids the 0.3 ms that `torch.manual_seed` spends on a stack trace.
    """
    if _has_gpu():
        torch.manual_seed(bits)
    else:
        torch.default_generator.manual_seed(bits)


def capture_rng_state() -> Callable[[], None]:
    """Return a function that restores the current state of the global generators.

    torch's generator must not have been used since it was seeded.
    """
    seed = torch.initial_seed()
    state = random.getstate()
    numpy_state = numpy_random.get_state() if numpy_random is not None else None

    def restore() -> None:
        reseed_torch(seed)
        random.setstate(state)
        if numpy_state is not None:
            numpy_random.set_state(numpy_state)

    return restore


@cache
def _has_gpu() -> bool:
    return torch.cuda.is_available()
