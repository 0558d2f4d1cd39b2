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
    parts = (part for tensor in tensors for part in torch.split(tensor.view(-1), BLOCK))
    for number, part in enumerate(parts):
        noise = normals(key + number.to_bytes(8, "little"), len(part))
        part.copy_(noise.to(part.device).mul_(std).add_(part, alpha=factor))


def normals(key: bytes, size: int) -> Tensor:
    """So many standard normal numbers, in double precision: r cos θ and r sin θ, with r = sqrt(-2 ln u) and θ = 2π v.

    With t = tan(θ / 2) these are q - r and q t, where q = 2 r / (1 + t²): one tangent costs a fifth of a sine and a cosine.
    """
    pairs = -(-size // 2)
    words = np.empty(2 * pairs + 2, dtype=np.uint64)  # the library wants room for one block more
    stream = Cipher(algorithms.AES(sha256(key).digest()), modes.CTR(bytes(16))).encryptor()  # no key serves twice
    stream.update_into(bytes(16 * pairs), words.view(np.uint8).data)
    words &= _FRACTION
    words |= _ONE
    drawn = words.view(np.float64)[: 2 * pairs]
    drawn -= 1 - 2.0**-53  # between 0 and 1, never one of them
    r, t = drawn.reshape(2, pairs)  # all in place: new memory would not be in the cache
    np.sqrt(np.multiply(np.log(r, out=r), -2, out=r), out=r)
    np.tan(np.multiply(t, math.pi, out=t), out=t)
    q = t * t
    q += 1
    np.divide(r, q, out=q)
    q *= 2
    t *= q
    np.subtract(q, r, out=r)
    return torch.from_numpy(drawn[:size])
