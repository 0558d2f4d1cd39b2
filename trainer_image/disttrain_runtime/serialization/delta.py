"""Describes bytes by their difference from an earlier version, in which the equal parts may have moved."""

from __future__ import annotations

import struct

_BLOCK = 128
_WINDOW = 16 * 1024
"""How far from its expected place a block is looked for."""
_PIECE = struct.Struct("=III")
"""The length of new bytes, which follow, and the offset and the length of old bytes that come after them."""


def encode_delta(old: bytes, new: bytes) -> bytes:
    """Return what `apply_delta` needs besides `old`. It is at most 12 bytes longer than `new`."""
    pieces: list[bytes | memoryview] = []
    view = memoryview(new)
    start = position = shift = 0
    while position + _BLOCK <= len(new):
        block = new[position : position + _BLOCK]
        found = position + shift
        if not old.startswith(block, found):
            found = old.find(block, max(0, found - _WINDOW), found + _WINDOW)
        if found < 0:
            position += max(_BLOCK, (position - start) // 4)  # Searching all of a long new part would be slow.
            continue
        length = size = _BLOCK
        while size >= _BLOCK // 8 and position + length < len(new):
            part = view[position + length : position + length + size]
            if old.startswith(part, found + length):
                length += len(part)
                size *= 2
            else:
                size //= 4
        pieces += [_PIECE.pack(position - start, found, length), view[start:position]]
        shift = found - position
        start = position = position + length
    return b"".join([*pieces, _PIECE.pack(len(new) - start, 0, 0), view[start:]])


def apply_delta(old: bytes, delta: bytes) -> bytes:
    """Return the `new` of `encode_delta`."""
    pieces = []
    end = 0
    while end < len(delta):
        size, offset, length = _PIECE.unpack_from(delta, end)
        end += _PIECE.size + size
        pieces += [memoryview(delta)[end - size : end], memoryview(old)[offset : offset + length]]
    return b"".join(pieces)
