"""Encodes scalars in TensorBoard's event file format: protocol buffer messages in TFRecord frames.

The libraries that write this format need NumPy and a matching version of protobuf. The user's image may have neither.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from ctypes import c_float

_CASTAGNOLI = 0x82F63B78


def encode_header(time: float) -> bytes:
    """Return the first record of a file."""
    return _frame(_encode_time(time) + _encode_bytes(3, b"brain.Event:2"))


def encode_scalars(time: float, step: int, scalars: Mapping[str, float]) -> bytes:
    """Return the record of one step. The field numbers come from TensorFlow's event.proto and summary.proto."""
    values = (_encode_bytes(1, tag.encode()) + b"\x15" + _encode_float(value) for tag, value in scalars.items())
    summary = b"".join(_encode_bytes(1, value) for value in values)
    return _frame(_encode_time(time) + b"\x10" + _encode_varint(step) + _encode_bytes(5, summary))


def _encode_time(time: float) -> bytes:
    return b"\x09" + struct.pack("<d", time)


def _encode_float(value: float) -> bytes:
    return struct.pack("<f", c_float(value).value)  # The conversion turns a value that is too large into infinity.


def _encode_bytes(field: int, data: bytes) -> bytes:
    return bytes([field << 3 | 2]) + _encode_varint(len(data)) + data


def _encode_varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _encode_varint(number >> 7)


def _frame(message: bytes) -> bytes:
    length = struct.pack("<Q", len(message))
    return length + _compute_checksum(length) + message + _compute_checksum(message)


def _compute_table_entry(value: int) -> int:
    for _ in range(8):
        value = value >> 1 ^ (_CASTAGNOLI if value & 1 else 0)
    return value


_TABLE = [_compute_table_entry(byte) for byte in range(256)]


def _compute_checksum(data: bytes) -> bytes:
    """Return the masked CRC-32C that TFRecord uses."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _TABLE[(crc ^ byte) & 0xFF] ^ crc >> 8
    crc ^= 0xFFFFFFFF
    return struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)
