"""Cryptographically secure Gaussian noise that is a deterministic function of a key.

AES-256 in counter mode (NIST SP 800-38A) expands the key into uniform words, and the Box-Muller transform (1958) turns
them into normal values. Noise is always drawn on the CPU, so it is the same on every device.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from hashlib import sha256

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from torch import Tensor

from disttrain_runtime.task.strategies.parallel.dtensor import get_local_offsets
from disttrain_runtime.task.strategies.parallel.shard import ModelShard

BLOCK_SIZE = 1 << 16
"""Values drawn at a time. A block fits in the CPU cache."""
NOISE_SCHEME = "aes-ctr-box-muller-tangent"
"""Part of the run name. Change it with the algorithm: a step that is repeated with other noise is a new release."""
_MANTISSA_MASK = (1 << 52) - 1
_EXPONENT_OF_ONE = 0x3FF << 52
"""With this exponent and a random mantissa, a double is uniform in [1, 2)."""
_ZEROS = memoryview(bytes(8 * BLOCK_SIZE))


@torch.no_grad()
def add_noise_(tensors: Sequence[Tensor], std: float, key: bytes, scale: float = 1.0) -> None:
    """Replace each value x with `scale * x` plus Gaussian noise, in place.

    The sum is computed in double precision and rounded once. With single-precision noise, the low bits of a result
    would rule out some inputs (Mironov 2012, "On Significance of the Least Significant Bits for Differential Privacy").

    Args:
        tensors: Contiguous tensors of any shape. They consume one noise stream, in order.
        std: Standard deviation of the noise.
        key: Determines the noise. It must never be used for other values.
        scale: Factor on the values, but not on the noise.
    """
    stream = NormalStream(key)
    for tensor in tensors:
        for block in torch.split(tensor.view(-1), BLOCK_SIZE):
            block.copy_(stream.draw(len(block), std).to(block.device).add_(block, alpha=scale))


@torch.no_grad()
def add_noise(tensors: Sequence[Tensor], std: float, key: bytes) -> list[Tensor]:
    """Return noisy copies of the tensors, which need not be contiguous; see `add_noise_`."""
    copies = [tensor.clone(memory_format=torch.contiguous_format) for tensor in tensors]
    add_noise_(copies, std, key)
    return copies


@torch.no_grad()
def add_shard_noise_(
    shard: ModelShard, values: Mapping[str, Tensor], std: float, key: bytes, scale: float = 1.0
) -> None:
    """Add noise to this rank's slices of a per-parameter quantity, in place; see `add_noise_`.

    Each slice gets its own stream, which depends only on its position in the model. Ranks that hold the same slice
    therefore add the same noise and stay equal, and all other slices get independent noise.

    Args:
        shard: This rank's piece of the model.
        values: The slices, keyed like `shard.params`. They need not be contiguous.
        std: Standard deviation of the noise.
        key: The key of the release.
        scale: Factor on the values, but not on the noise.
    """
    positions = {param: position for position, param in enumerate(shard.model.parameters())}
    for name, value in values.items():
        param = shard.trainable[name]
        contiguous = value.contiguous()
        add_noise_([contiguous], std, key + f"/{positions[param]}/{get_local_offsets(param)}/".encode(), scale)
        if contiguous is not value:
            value.copy_(contiguous)


class NormalStream:
    """The sequence of normal values that a key determines."""

    def __init__(self, key: bytes) -> None:
        self._cipher = Cipher(algorithms.AES(sha256(key).digest()), modes.CTR(bytes(16))).encryptor()
        self._words = np.empty(BLOCK_SIZE + 2, dtype=np.uint64)  # update_into needs room for one more AES block.
        self._scratch = np.empty(BLOCK_SIZE // 2)

    def draw(self, size: int, std: float) -> Tensor:
        """Return the next `size` values, at most `BLOCK_SIZE`, as a float64 tensor that the next call overwrites.

        Box-Muller maps uniform u and v to r cos θ and r sin θ, with r = σ sqrt(-2 ln u) and θ = 2π v. With
        t = tan(θ / 2) and q = 2r / (1 + t²), these equal q - r and q t. One tangent costs a quarter of a sine and a
        cosine.
        """
        pairs = -(-size // 2)
        self._cipher.update_into(_ZEROS[: 16 * pairs], self._words.view(np.uint8).data)
        words = self._words[: 2 * pairs]
        words &= _MANTISSA_MASK
        words |= _EXPONENT_OF_ONE
        values = words.view(np.float64)
        values -= 1 - 2.0**-53  # Uniform in the open interval (0, 1).
        r, t = values.reshape(2, pairs)  # Everything below works in place, to stay in the cache.
        np.sqrt(np.multiply(np.log(r, out=r), -2 * std**2, out=r), out=r)
        np.tan(np.multiply(t, math.pi, out=t), out=t)
        q = np.multiply(t, t, out=self._scratch[:pairs])
        q += 1
        np.divide(r, q, out=q)
        q *= 2
        t *= q
        np.subtract(q, r, out=r)
        return torch.from_numpy(values[:size])
