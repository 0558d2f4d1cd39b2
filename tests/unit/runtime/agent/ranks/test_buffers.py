"""Tests the buffers for a rank's output lines, stderr tail and messages."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.messages import MAX_MESSAGE_BYTES, Progress
from disttrain_contract.rank_protocol import RankEvent, encode_rank_message
from disttrain_runtime.agent.diagnosis.tracebacks import find_last_traceback
from disttrain_runtime.agent.ranks.buffers import LineBuffer, MessageBuffer, StderrBuffer, TailBuffer

CHUNKS = st.lists(st.binary(max_size=12) | st.sampled_from([b"\n", b"a\nb", b"\n\n"]), max_size=20)
ONE = encode_rank_message(RankEvent.PROGRESS, Progress(step=1))
TWO = encode_rank_message(RankEvent.PROGRESS, Progress(step=2))


def steps(messages: list[tuple[RankEvent, object]]) -> list[int]:
    return [body.step for _, body in messages if isinstance(body, Progress)]


@given(CHUNKS)
def test_lines_are_independent_of_chunking(chunks: list[bytes]) -> None:
    buffer = LineBuffer()
    lines = [line for chunk in chunks for line in buffer.feed(chunk)]
    *expected, rest = b"".join(chunks).split(b"\n")
    assert lines == expected and buffer.flush() == ([rest] if rest else []) and buffer.flush() == []


@given(CHUNKS)
def test_long_lines_are_split(chunks: list[bytes]) -> None:
    buffer = LineBuffer(limit=4)
    pieces = [piece for chunk in chunks for piece in buffer.feed(chunk)] + buffer.flush()
    assert b"".join(pieces) == b"".join(chunks).replace(b"\n", b"")
    assert all(len(piece) <= 4 or b'{"' in b"".join(chunks) for piece in pieces)


@given(st.lists(st.binary(max_size=30)))
def test_tail_keeps_last_bytes(chunks: list[bytes]) -> None:
    tail = TailBuffer(8)
    for chunk in chunks:
        tail.feed(chunk)
    assert tail.text() == b"".join(chunks)[-8:].decode("utf-8", "replace")


@given(st.integers(1, 40))
def test_messages_are_independent_of_chunking(size: int) -> None:
    buffer, data = MessageBuffer(), ONE + b"\n" + TWO
    messages = [m for i in range(0, len(data), size) for m in buffer.feed(data[i : i + size])]
    assert steps(messages) == [1, 2] and buffer.invalid_lines == 0


def test_invalid_lines_are_skipped_and_counted() -> None:
    buffer = MessageBuffer()
    invalid_lines = [
        b"hello\n",
        b"\xff\xfe\n",
        b"[]\n",
        b'{"event":"party"}\n',
        b'{"event":"progress","body":{"step":"x"}}\n',
    ]
    assert steps(buffer.feed(ONE + b"".join(invalid_lines) + TWO)) == [1, 2]
    assert buffer.invalid_lines == len(invalid_lines)


def test_overlong_line_is_discarded() -> None:
    buffer = MessageBuffer()
    for _ in range(10):
        assert buffer.feed(b"x" * MAX_MESSAGE_BYTES) == []
    assert len(buffer._rest) <= MAX_MESSAGE_BYTES
    assert steps(buffer.feed(b"still junk\n" + TWO)) == [2]
    assert buffer.invalid_lines == 1


@pytest.mark.parametrize("piece", ["key, ", "key\n", "\n\tkey"])
@pytest.mark.parametrize("size", [7, 4096])
def test_long_exception_keeps_its_start(piece: str, size: int) -> None:
    start = 'Traceback (most recent call last):\n  File "train.py", line 5\nRuntimeError: wrong keys: '
    data, buffer = f"a warning\n{start}{piece * 5000}\n".encode(), StderrBuffer(8000)
    for offset in range(0, len(data), size):
        buffer.feed(data[offset : offset + size], 0.0)
    trace = find_last_traceback(buffer.text())
    assert trace.text.startswith(start.strip()) and len(trace.text) < 2000
    buffer.feed(b"training continues\n", 60.0)
    assert find_last_traceback(buffer.text()) is None


@pytest.mark.parametrize("template", [b"\r%d%%", b"%d%%\r", b"\r%d%%\x1b[A"])
def test_each_state_of_a_progress_bar_is_shown_once(template: bytes) -> None:
    buffer = LineBuffer()
    assert buffer.feed(template % 1 + template % 2) == []
    assert (buffer.pop_progress_bar(), buffer.pop_progress_bar()) == (b"2%", b"")
    assert buffer.feed(template % 3) == [] and buffer.pop_progress_bar() == b"3%"
    assert buffer.feed(b"\n3%\n") == [b"3%"]


def test_line_that_continues_after_a_bar_stays_whole() -> None:
    buffer = LineBuffer()
    buffer.feed(b"\r1%\rsav")
    assert buffer.pop_progress_bar() == b"sav" and buffer.feed(b"ed\n") == [b"\rsaved"]
