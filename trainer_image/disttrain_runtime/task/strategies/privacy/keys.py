"""Derivation of the keys for sampling and noise from the job's secret. Pure.

A key is a keyed hash of its purpose and of everything that identifies a release. Repeating a release therefore repeats
its samples and its noise, different releases get independent ones, and nobody without the secret can predict either.
"""

from __future__ import annotations

import hmac
from hashlib import blake2b

from disttrain_runtime.task.strategies.privacy.accountant import Span

SECRET_BYTES = 32


def derive_secret(job_secret: str, nonce: bytes) -> bytes:
    """Return the secret of the noise, from the secret that only the job's processes have and the ledger's nonce."""
    return hmac.digest(job_secret.encode(), b"privacy " + nonce, "sha256")


def identify_secret(secret: bytes) -> str:
    """Return a name for the secret that may be stored."""
    return blake2b(b"name", key=secret, digest_size=12).hexdigest()


def derive_noise_key(secret: bytes, span: Span, release: int, replica: int | None = None) -> bytes:
    """Return the 256-bit key for a release's noise, or for one replica's noise if each adds its own."""
    return _derive(secret, "noise" if replica is None else f"noise of rank {replica}", span, release, SECRET_BYTES)


def derive_sampling_key(secret: bytes, span: Span, step: int) -> int:
    """Return the 128-bit key that selects a step's samples."""
    return int.from_bytes(_derive(secret, "sample", span, step, 16), "little")


def derive_rng_seed(secret: bytes, span: Span) -> int:
    """Return the 64-bit seed for dropout and data augmentation."""
    return int.from_bytes(derive_noise_key(secret, span, -1)[:8], "little")  # No release has the index -1.


def _derive(secret: bytes, purpose: str, span: Span, release: int, size: int) -> bytes:
    text = f"{purpose}/{span.run}/{span.world_size}/{span.noise_multiplier!r}/{span.sample_rate!r}/{release}"
    return blake2b(text.encode(), key=secret, digest_size=size).digest()
