"""Encrypts what a state must hold, but no reader of the volume or the bucket may see.

The key is the job's secret, which is in none of its files. So the job's own restarts can decrypt, and a later job
cannot.

The cipher is deterministic, so that equal values have equal encodings: a keyed hash of the data authenticates it and
selects the key stream, as in SIV (Rogaway and Shrimpton 2006). It needs only the standard library, as any image must.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from functools import cache

from disttrain_contract import env

_TAG_BYTES = 16


def encrypt(data: bytes) -> bytes:
    """Return the tag of some data, followed by their ciphertext."""
    tag = authenticate(data)
    return tag + _apply_key_stream(tag, data)


def decrypt(encrypted: bytes) -> bytes | None:
    """Invert `encrypt`, or return None if another job has encrypted the data."""
    tag = encrypted[:_TAG_BYTES]
    data = _apply_key_stream(tag, encrypted[_TAG_BYTES:])
    return data if hmac.compare_digest(tag, authenticate(data)) else None


def authenticate(data: bytes) -> bytes:
    """Return a hash that is keyed with the job's secret."""
    return hmac.digest(_get_key(), b"credential tag " + data, "sha256")[:_TAG_BYTES]


def _apply_key_stream(tag: bytes, data: bytes) -> bytes:
    stream = hashlib.shake_256(hmac.digest(_get_key(), b"credential stream " + tag, "sha256")).digest(len(data))
    return (int.from_bytes(data, "big") ^ int.from_bytes(stream, "big")).to_bytes(len(data), "big")


def _get_key() -> bytes:
    return os.environ.get(env.JOB_SECRET, "").encode() or _draw_key()


@cache
def _draw_key() -> bytes:
    """Return the key of a process that no operator has started."""
    return os.urandom(32)
