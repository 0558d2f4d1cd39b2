"""Buffers for the byte streams of a rank: output lines, the tail of stderr, and messages. Pure.

Pipes deliver bytes in arbitrary chunks, and a rank may print anything, so every buffer has a size limit.
"""

from __future__ import annotations

import math

from disttrain_contract.messages import MAX_MESSAGE_BYTES
from disttrain_contract.rank_protocol import RankBody, RankEvent, decode_rank_message
from disttrain_runtime.system.exception_chain import HEADER

MAX_LINE_BYTES = 16 * 1024
"""Longer lines are split, so that the log shows output that has no newlines."""
MAX_JSON_LINE_BYTES = 1024 * 1024
"""The same for a line that starts like a JSON object, whose pieces could not be parsed."""
_CURSOR_UP = b"\x1b[A"
MAX_TRACEBACK_SECONDS = 10.0
"""Python prints an exception at once. If output continues for longer, the program has survived that exception."""
_MIN_KEPT_PART = 100


class LineBuffer:
    """Splits a byte stream into lines of at most `limit` bytes, or of `MAX_JSON_LINE_BYTES` for a JSON object."""

    def __init__(self, limit: int = MAX_LINE_BYTES) -> None:
        self._rest = bytearray()
        self._limit = limit
        self._shown = b""
        """The state of a progress bar that `pop_progress_bar` has returned for the unfinished line."""

    @property
    def unfinished(self) -> bytes:
        """The bytes since the last newline."""
        return bytes(self._rest)

    def feed(self, data: bytes) -> list[bytes]:
        """Add bytes and return the lines that they complete, without the newlines."""
        self._rest += data
        if b"\n" not in data and len(self._rest) <= self._get_limit(self._rest):
            return []
        *lines, rest = bytes(self._rest).split(b"\n")
        if lines and self._end_progress_bar(lines[0]):
            del lines[0]
        complete = [piece for line in lines for piece in self._split(line)]
        while len(rest) > (limit := self._get_limit(rest)):
            # A progress bar is split between two of its states.
            end = redraw if (redraw := rest.rfind(b"\r", 0, limit)) > 0 else limit
            complete.append(rest[:end])
            rest = rest[end:]
        self._rest = bytearray(rest)
        return complete

    def flush(self) -> list[bytes]:
        """Return the last line if it has no newline."""
        rest = bytes(self._rest)
        self._rest = bytearray()
        is_shown = self._end_progress_bar(rest)
        return [rest] if rest and not is_shown else []

    def pop_progress_bar(self) -> bytes:
        """Return the last state of the unfinished line if it is new, and drop the earlier states.

        The last state stays in the buffer, because the rest of it may not have arrived yet.
        """
        rest = bytes(self._rest)
        state = _find_last_state(rest)
        if not state or state == self._shown:
            return b""
        del self._rest[: max(0, rest.rfind(b"\r" + state))]
        self._shown = state
        return state

    def _end_progress_bar(self, line: bytes) -> bool:
        """Note that the unfinished line has ended, and return whether its final state has been returned already."""
        shown = self._shown
        self._shown = b""
        return bool(shown) and _find_last_state(line) == shown

    def _get_limit(self, line: bytes | bytearray) -> int:
        return MAX_JSON_LINE_BYTES if line.startswith(b'{"') else self._limit

    def _split(self, line: bytes) -> list[bytes]:
        limit = self._get_limit(line)
        return [line[i : i + limit] for i in range(0, len(line), limit)] or [b""]


def _find_last_state(line: bytes) -> bytes:
    """Return the last text that was drawn on a line. A nested bar moves the cursor up after each of its states."""
    states = (state.replace(_CURSOR_UP, b"") for state in reversed(line.split(b"\r")))
    return next((state for state in states if state.strip()), b"")


class TailBuffer:
    """Stores the last `limit` bytes of a stream."""

    def __init__(self, limit: int) -> None:
        self._data = bytearray()
        self._limit = limit

    def feed(self, data: bytes) -> None:
        """Add bytes."""
        self._data += data
        if len(self._data) > 2 * self._limit:  # Trimming on every call would copy the buffer for each line.
            del self._data[: -self._limit]

    def text(self) -> str:
        """Return the stored bytes as text."""
        return self._data[-self._limit :].decode("utf-8", "replace")


class StderrBuffer:
    """Stores the last `limit` bytes of stderr, and the start of a traceback whose long message has pushed it out."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._tail = TailBuffer(limit)
        self._overlap = b""
        """The end of the last chunk, in which a header may begin."""
        self._start = b""
        self._bytes_since_header = 0
        self._header_time = -math.inf

    def feed(self, data: bytes, now: float) -> None:
        """Add bytes that have arrived at `now`, in seconds."""
        self._tail.feed(data)
        window = self._overlap + data
        self._overlap = window[1 - len(HEADER) :]
        if (header := window.rfind(HEADER.encode())) >= 0:
            data = window[header:]
            self._start = b""
            self._bytes_since_header = 0
            self._header_time = now
        if now - self._header_time > MAX_TRACEBACK_SECONDS:
            self._start = b""
            return
        self._start += data[: self._limit - len(self._start)]
        self._bytes_since_header += len(data)

    def text(self) -> str:
        """Return the stored bytes as text."""
        if not self._start or self._bytes_since_header <= self._limit:
            return self._tail.text()
        start = self._start.decode("utf-8", "replace")
        whole_lines, _, last = start.rpartition("\n")
        if len(last) < _MIN_KEPT_PART:  # A piece of a frame's prefix would be taken for the exception.
            start = whole_lines
        rest = self._tail.text().partition("\n")[2]
        return f"{start}\n  ...\n{rest}"


class MessageBuffer:
    """Parses a rank's report socket, which carries one JSON message per line. Invalid lines are counted and skipped."""

    def __init__(self) -> None:
        self._rest = b""
        self._skipping = False
        self.invalid_lines = 0

    def feed(self, data: bytes) -> list[tuple[RankEvent, RankBody]]:
        """Add bytes and return the messages that they complete."""
        *lines, rest = (self._rest + data).split(b"\n")
        messages = []
        for line in lines:
            if self._skipping:  # This is the end of an overlong line.
                self._skipping = False
            elif line:
                messages += self._parse(line)
        if len(rest) > MAX_MESSAGE_BYTES:
            self.invalid_lines += not self._skipping
            self._skipping = True
            rest = b""
        self._rest = rest
        return messages

    def _parse(self, line: bytes) -> list[tuple[RankEvent, RankBody]]:
        try:
            if len(line) > MAX_MESSAGE_BYTES:
                raise ValueError("too long")
            return [decode_rank_message(line)]
        except ValueError:  # This includes UnicodeDecodeError.
            self.invalid_lines += 1
            return []
