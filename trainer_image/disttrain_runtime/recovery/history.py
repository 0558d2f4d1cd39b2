"""`StepHistory`: the batches and the learning rates of the steps that a recovery would repeat first."""

from __future__ import annotations

import json
import os
import weakref
from collections import deque
from collections.abc import Callable

import torch
import xxhash

_RECORDED_STEPS = 32
"""How many steps are recorded after each snapshot, save or restore."""
_NUM_ROWS = 1024
_ROW_BYTES = 512
_MAX_VALUES = 12

_Values = dict[str, Callable[[], object]]


class StepHistory:
    """What one rank has seen in each step, by a name such as "the learning rate", in a file that outlives it."""

    def __init__(self, path: str, author: str, device: torch.device) -> None:
        """Open the file. Only rows of the same `author` count, which names the call, the rank and the group size."""
        self._fd = os.open(path, os.O_RDWR)
        weakref.finalize(self, os.close, self._fd)
        self._author = _hash(author)
        self._device = device
        self._remaining = _RECORDED_STEPS
        self._values: _Values = {}
        self._unread: deque[tuple[int, _Values, Callable[[], bool]]] = deque()

    @property
    def is_recording(self) -> bool:
        """Whether the current step is recorded."""
        return self._remaining > 0

    def restart(self) -> None:
        """Record the next steps, because a recovery could start here."""
        self._remaining = _RECORDED_STEPS

    def clear(self) -> None:
        """Forget the earlier attempts."""
        if os.fstat(self._fd).st_size:
            os.ftruncate(self._fd, 0)

    def add(self, name: str, read: Callable[[], object]) -> None:
        """Record a value of the current step, which is read when the device has computed it."""
        if self.is_recording and len(self._values) < _MAX_VALUES:
            self._values.setdefault(name, read)

    def end_step(self, step: int) -> None:
        """Assign the new values to `step`."""
        self._remaining -= 1
        if self._values:
            is_gpu = self._device.type == "cuda"
            is_ready = torch.cuda.current_stream(self._device).record_event().query if is_gpu else lambda: True
            self._unread.append((step, self._values, is_ready))
            self._values = {}

    def compare(self) -> list[str]:
        """Store what can be read without a wait. Name the values that differ from an earlier attempt, and forget it."""
        differing: list[str] = []
        while self._unread and self._unread[0][2]():
            step, reads, _ = self._unread.popleft()
            offset = (1 + step % _NUM_ROWS) * _ROW_BYTES  # The place of a label stays empty.
            key = f"{self._author}/{step}"
            earlier = json.loads(os.pread(self._fd, _ROW_BYTES, offset).strip(b"\0") or b"{}").get(key, {})
            values = {name: _hash(str(read())) for name, read in reads.items()}
            if names := [name for name, value in values.items() if earlier.get(_hash(name), value) != value]:
                differing += [f"{name} in step {step}" for name in names]
                self.clear()
            row = {key: {_hash(name): value for name, value in values.items()}}
            os.pwrite(self._fd, json.dumps(row).encode().ljust(_ROW_BYTES), offset)
        return differing


def _hash(text: str) -> str:
    return xxhash.xxh32_hexdigest(ascii(text).encode())
