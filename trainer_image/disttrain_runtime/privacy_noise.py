"""The noise of a private run: normal numbers that follow from a key, and from which nobody finds the key.

AES-256 in counter mode (NIST SP 800-38A) stretches the key to uniform words, and Box and Muller 1958 make normal numbers of them. The same on
any device: where gradients are on an accelerator, the processor draws.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from hashlib import sha256
from itertools import count

import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from torch import Tensor

BLOCK = 1 << 16
"""Numbers at a time: they stay in the processor's cache."""
SCHEME = "aes-ctr-box-muller"
"""Part of a release's name: a step that is run again with noise of another making is another release, and counts beside the first."""
_FRACTION, _ONE = (1 << 52) - 1, 0x3FF << 52
"""Bits of a double: with any fraction behind the exponent of 1 it is uniform between 1 and 2."""


@torch.no_grad()
def noisy(tensors: Sequence[Tensor], std: float, key: bytes) -> list[Tensor]:
    """The tensors with noise of this standard deviation on every value.

    Noise is drawn and added in double precision and rounded with what it covers. If it were single, the last bits of a result
    would rule out some values below it (Mironov 2012, "On Significance of the Least Significant Bits").
    """
    blocks = count()

    def covered(values: Tensor) -> Tensor:
        found = torch.empty_like(values)
        for place, part in zip(torch.split(found, BLOCK), torch.split(values, BLOCK), strict=True):
            noise = normals(key + next(blocks).to_bytes(8, "little"), len(part))
            place.copy_(noise.to(part.device).mul_(std).add_(part))
        return found

    return [covered(t.reshape(-1)).view(t.shape) for t in tensors]


def normals(key: bytes, size: int) -> Tensor:
    """So many standard normal numbers, in double precision."""
    pairs = -(-size // 2)
    words = torch.empty(2 * pairs + 2, dtype=torch.int64)  # the library wants room for one block more
    stream = Cipher(algorithms.AES(sha256(key).digest()), modes.CTR(bytes(16))).encryptor()  # no key serves twice
    stream.update_into(bytes(16 * pairs), words.view(torch.uint8).numpy().data)
    uniform = words.bitwise_and_(_FRACTION).bitwise_or_(_ONE).view(torch.float64)[: 2 * pairs].view(2, pairs)
    first, second = uniform.sub_(1 - 2.0**-53)  # between 0 and 1, never one of them
    radius, angle = first.log().mul_(-2).sqrt_(), second.mul_(2 * math.pi)
    torch.cos(angle, out=first)
    angle.sin_()
    return uniform.mul_(radius).view(-1)[:size]
