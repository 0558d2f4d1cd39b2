"""Tests that control characters in text from pods are escaped."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from disttrain.sdk.escape import escape_control_chars, escape_strings
from disttrain.sdk.job import Event, Job, Worker
from support.api_objects import condition, event, job

CLEAR = "\x1b[2J\x1b]0;owned\x07"


def test_escapes_all_but_newline_and_tab() -> None:
    assert escape_control_chars(f"a{CLEAR}\r\n\tb\x7f\x9b1m") == "a^[[2J^[]0;owned^G^M\n\tb^?\\x9b1m"
    assert escape_control_chars("schön → 学習 ✂") == "schön → 学習 ✂"


@given(st.text())
def test_no_control_character_remains(text: str) -> None:
    assert not [c for c in escape_control_chars(text) if (ord(c) < 32 and c not in "\n\t") or 127 <= ord(c) < 160]
    assert escape_control_chars(escape_control_chars(text)) == escape_control_chars(text)


def test_escape_strings_is_recursive() -> None:
    assert escape_strings({"a\x1b": ["b\x1b", 1, None, {"c": "\x1b"}]}) == {"a^[": ["b^[", 1, None, {"c": "^["}]}


def test_job_event_and_worker_text_is_escaped() -> None:
    raw = job() | {
        "status": {
            "conditions": [condition("Failed", "True", "CodeError", CLEAR)],
            "recovery": {"count": 1, "last": {"cause": CLEAR, "traceback": f"Traceback:\n  {CLEAR}"}},
        }
    }
    seen = Job(raw)
    failed, last = seen.condition("Failed"), seen.status.recovery
    assert failed is not None and last is not None and last.last is not None
    waiting = {"metadata": {"name": "x"}, "status": {"reason": CLEAR}}
    texts = (
        failed.message,
        last.last.cause,
        last.last.traceback,
        Event(event(raw, CLEAR, CLEAR)).message,
        Worker(waiting).summary,
    )
    for text in texts:
        assert text is not None and "^[[2J" in text and "\x1b" not in text
