"""The noise of private runs: normal, the key's own, and with no gaps that single precision would show."""

from __future__ import annotations

import math
import struct
from hashlib import sha256

import pytest

pytest.importorskip("torch")

import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from disttrain_runtime.strategies.privacy.noise import BLOCK, Normals, noisy

pytestmark = pytest.mark.torch
KEY = b"k" * 32


def normals(key: bytes, size: int) -> torch.Tensor:
    return noisy([torch.zeros(size, dtype=torch.float64)], 1.0, key)[0]


def test_the_numbers_are_normal_and_each_its_own() -> None:
    """Moments of a million numbers, and how many lie beyond 1, 2, 3 and 4 deviations."""
    drawn = normals(KEY, 1_000_001)
    assert len(drawn) == 1_000_001
    assert [float((drawn**n).mean()) for n in (1, 2, 3, 4)] == pytest.approx([0, 1, 0, 3], abs=0.04)
    beyond = [float((drawn.abs() > n).double().mean()) for n in (1, 2, 3, 4)]
    assert beyond == pytest.approx([0.31731, 0.04550, 0.0027, 6.3e-5], rel=0.02, abs=4e-5)
    assert len(drawn.unique()) == len(drawn)


def test_the_numbers_are_box_and_mullers_of_the_ciphers_blocks() -> None:
    """Number by number, without a trick. Whoever changes this changes SCHEME, too."""
    counters = b"".join(number.to_bytes(16, "big") for number in range(3))
    blocks = Cipher(algorithms.AES(sha256(KEY).digest()), modes.ECB()).encryptor().update(counters)
    uniform = [(word % 2**52 + 0.5) / 2**52 for word in struct.unpack("<6Q", blocks)]
    polar = [(math.sqrt(-2 * math.log(u)), 2 * math.pi * v) for u, v in zip(uniform[:3], uniform[3:], strict=True)]
    expected = [radius * side(angle) for side in (math.cos, math.sin) for radius, angle in polar]
    assert normals(KEY, 6).tolist() == pytest.approx(expected, rel=1e-12)


def test_every_bit_of_the_key_counts() -> None:
    """torch's generator on a CPU would take 32 of them."""
    first = normals(KEY, 8)
    for bit in range(8 * len(KEY)):
        other = (int.from_bytes(KEY, "little") ^ (1 << bit)).to_bytes(len(KEY), "little")
        assert not torch.isclose(normals(other, 8), first, rtol=1e-6).any()


def test_noise_covers_every_value_and_is_the_same_when_it_is_drawn_again() -> None:
    tensors = [torch.zeros(3, BLOCK).t(), torch.zeros(()), torch.zeros(0, 4), torch.ones(7, dtype=torch.float64)]
    covered = noisy(tensors, 2.5, KEY)
    assert [(t.shape, t.dtype) for t in covered] == [(t.shape, t.dtype) for t in tensors]
    values = torch.cat([(c - t).double().reshape(-1) for c, t in zip(covered, tensors, strict=True)])
    assert float(values.std()) == pytest.approx(2.5, rel=0.01)
    assert len(values.unique()) > 0.98 * len(values), "single precision makes a few alike, and nothing else does"
    assert all(map(torch.equal, covered, noisy(tensors, 2.5, KEY)))
    assert float(tensors[0].abs().sum()) == 0.0, "what was covered is still there"


def test_what_is_smaller_than_the_last_bit_moves_as_many_results_as_it_should() -> None:
    """Noise of single precision would hide it always, and something larger never: that tells values from each other (Mironov 2012).
    Between 0.5 and 1 the last bit is 2^-24; an eighth of it moves every eighth result."""
    nothing, little = (noisy([torch.full((200_000,), value)], 1.0, KEY)[0] for value in (0.0, 2.0**-27))
    near = (nothing >= 0.5) & (nothing < 1)
    assert float((nothing != little)[near].double().mean()) == pytest.approx(0.125, abs=0.01)


def test_noise_is_added_in_double_precision_and_the_sum_is_rounded_once() -> None:
    """To the bit: after a restart the same noise is drawn again, perhaps by another version."""
    values = torch.randn(BLOCK + 3)
    stream = Normals(KEY)
    drawn = torch.cat([stream.draw(size, 2.5).clone() for size in (BLOCK, 3)])
    for dtype in (torch.float32, torch.bfloat16, torch.float64):
        plain = values.to(dtype)
        assert torch.equal(noisy([plain], 2.5, KEY)[0], (plain.double() + drawn).to(dtype))
