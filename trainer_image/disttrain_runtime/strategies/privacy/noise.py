"""The noise of a private run: normal numbers that follow from a key, and from which nobody finds the key.

AES-256 in counter mode (NIST SP 800-38A) stretches the key to uniform words, and Box and Muller 1958 make normal numbers of them. The same on
any device: where gradients are on an accelerator, the processor draws.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from hashlib import sha256

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from torch import Tensor

BLOCK = 1 << 16
"""Numbers at a time: they stay in the processor's cache."""
SCHEME = "aes-ctr-box-muller-tangent"
"""Part of a release's name: a step that is run again with noise of another making is another release, and counts beside the first."""
_FRACTION, _ONE = (1 << 52) - 1, 0x3FF << 52
"""Bits of a double: with any fraction behind the exponent of 1 it is uniform between 1 and 2."""
_ZEROS = memoryview(bytes(8 * BLOCK))


@torch.no_grad()
def noisy(tensors: Sequence[Tensor], std: float, key: bytes) -> list[Tensor]:
    """The tensors with noise of this standard deviation on every value."""
    covered = [t.clone(memory_format=torch.contiguous_format) for t in tensors]
    cover_(covered, std, key)
    return covered


@torch.no_grad()
def cover_(tensors: Sequence[Tensor], std: float, key: bytes, factor: float = 1.0) -> None:
    """In place, of contiguous tensors: each value becomes `factor` times itself, plus noise.

    Noise is drawn and added in double precision and rounded with what it covers. If it were single, the last bits of a result
    would rule out some values below it (Mironov 2012, "On Significance of the Least Significant Bits").
    """
    normals = Normals(key)
    for tensor in tensors:
        for part in torch.split(tensor.view(-1), BLOCK):
            part.copy_(normals.draw(len(part), std).to(part.device).add_(part, alpha=factor))


class Normals:
    """The numbers of one key, which serves no second time."""

    def __init__(self, key: bytes) -> None:
        self._stream = Cipher(algorithms.AES(sha256(key).digest()), modes.CTR(bytes(16))).encryptor()
        self._words = np.empty(BLOCK + 2, dtype=np.uint64)  # the library wants room for one block more
        self._spare = np.empty(BLOCK // 2)

    def draw(self, size: int, std: float) -> Tensor:
        """The next ones, BLOCK at most, in double precision and good until the next time: r cos θ and r sin θ, r = σ sqrt(-2 ln u), θ = 2π v.

        With t = tan(θ / 2) these are q - r and q t, where q = 2 r / (1 + t²): one tangent costs a fourth of a sine and a cosine.
        """
        pairs = -(-size // 2)
        self._stream.update_into(_ZEROS[: 16 * pairs], self._words.view(np.uint8).data)
        words = self._words[: 2 * pairs]
        words &= _FRACTION
        words |= _ONE
        drawn = words.view(np.float64)
        drawn -= 1 - 2.0**-53  # between 0 and 1, never one of them
        r, t = drawn.reshape(2, pairs)  # all in place: new memory would not be in the cache
        np.sqrt(np.multiply(np.log(r, out=r), -2 * std**2, out=r), out=r)
        np.tan(np.multiply(t, math.pi, out=t), out=t)
        q = np.multiply(t, t, out=self._spare[:pairs])
        q += 1
        np.divide(r, q, out=q)
        q *= 2
        t *= q
        np.subtract(q, r, out=r)
        return torch.from_numpy(drawn[:size])
