"""The noise is normally distributed, determined by its key, and added in double precision."""

from __future__ import annotations

import math
import struct
from hashlib import sha256

import pytest

pytest.importorskip("torch")

import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from disttrain_runtime.task.strategies.privacy.noise import BLOCK_SIZE, NormalStream, add_noise

pytestmark = pytest.mark.torch
KEY = b"k" * 32


def draw_normals(key: bytes, size: int) -> torch.Tensor:
    return add_noise([torch.zeros(size, dtype=torch.float64)], 1.0, key)[0]


def test_values_are_normal_and_distinct() -> None:
    """Check the first four moments, and the tails beyond 1 to 4 standard deviations."""
    samples = draw_normals(KEY, 1_000_001)
    assert len(samples) == 1_000_001
    assert [float((samples**n).mean()) for n in (1, 2, 3, 4)] == pytest.approx([0, 1, 0, 3], abs=0.04)
    beyond = [float((samples.abs() > n).double().mean()) for n in (1, 2, 3, 4)]
    assert beyond == pytest.approx([0.31731, 0.04550, 0.0027, 6.3e-5], rel=0.02, abs=4e-5)
    assert len(samples.unique()) == len(samples)


def test_values_match_textbook_box_muller() -> None:
    """If this test has to change, NOISE_SCHEME must change too."""
    counters = b"".join(number.to_bytes(16, "big") for number in range(3))
    blocks = Cipher(algorithms.AES(sha256(KEY).digest()), modes.ECB()).encryptor().update(counters)
    uniform = [(word % 2**52 + 0.5) / 2**52 for word in struct.unpack("<6Q", blocks)]
    polar = [(math.sqrt(-2 * math.log(u)), 2 * math.pi * v) for u, v in zip(uniform[:3], uniform[3:], strict=True)]
    expected = [radius * side(angle) for side in (math.cos, math.sin) for radius, angle in polar]
    assert draw_normals(KEY, 6).tolist() == pytest.approx(expected, rel=1e-12)


def test_every_key_bit_matters() -> None:
    """PyTorch's CPU generator would use only 32 bits of the key."""
    first = draw_normals(KEY, 8)
    for bit in range(8 * len(KEY)):
        other = (int.from_bytes(KEY, "little") ^ (1 << bit)).to_bytes(len(KEY), "little")
        assert not torch.isclose(draw_normals(other, 8), first, rtol=1e-6).any()


def test_noise_reaches_every_value_and_is_reproducible() -> None:
    tensors = [torch.zeros(3, BLOCK_SIZE).t(), torch.zeros(()), torch.zeros(0, 4), torch.ones(7, dtype=torch.float64)]
    noisy = add_noise(tensors, 2.5, KEY)
    assert [(t.shape, t.dtype) for t in noisy] == [(t.shape, t.dtype) for t in tensors]
    values = torch.cat([(c - t).double().reshape(-1) for c, t in zip(noisy, tensors, strict=True)])
    assert float(values.std()) == pytest.approx(2.5, rel=0.01)
    assert len(values.unique()) > 0.98 * len(values), "only rounding makes two values equal"
    assert all(map(torch.equal, noisy, add_noise(tensors, 2.5, KEY), strict=True))
    assert float(tensors[0].abs().sum()) == 0.0, "the input is unchanged"


def test_input_below_last_bit_shifts_results_proportionally() -> None:
    """Single-precision noise would always hide such an input, and so reveal larger ones (Mironov 2012).

    Between 0.5 and 1 the last bit is 2^-24, so an eighth of it must change every eighth result.
    """
    from_zero, from_tiny = (add_noise([torch.full((200_000,), value)], 1.0, KEY)[0] for value in (0.0, 2.0**-27))
    near = (from_zero >= 0.5) & (from_zero < 1)
    assert float((from_zero != from_tiny)[near].double().mean()) == pytest.approx(0.125, abs=0.01)


def test_sum_is_rounded_once() -> None:
    """The result must be bitwise stable, because another version may repeat a release after a restart."""
    values = torch.randn(BLOCK_SIZE + 3)
    stream = NormalStream(KEY)
    samples = torch.cat([stream.draw(size, 2.5).clone() for size in (BLOCK_SIZE, 3)])
    for dtype in (torch.float32, torch.bfloat16, torch.float64):
        plain = values.to(dtype)
        assert torch.equal(add_noise([plain], 2.5, KEY)[0], (plain.double() + samples).to(dtype))
