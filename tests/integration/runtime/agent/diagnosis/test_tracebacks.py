"""Tests extracting tracebacks from stderr."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.agent.diagnosis.tracebacks import find_last_traceback


def stderr_of(program: str) -> str:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr


def test_last_exception_of_chain() -> None:
    trace = find_last_traceback(stderr_of("try:\n  1/0\nexcept Exception as e:\n  raise ValueError('second') from e"))
    assert trace and trace.message == "ValueError: second" and "ZeroDivision" not in trace.text


def test_handled_exception_is_ignored() -> None:
    trace = find_last_traceback(
        stderr_of("import traceback\ntry:\n  1/0\nexcept Exception: traceback.print_exc()\n{}['k']")
    )
    assert trace and trace.message == "KeyError: 'k'"


def test_rank_prefix_is_removed() -> None:
    text = '[rank1]: Traceback (most recent call last):\n[rank1]:   File "a"\n[rank1]: ValueError: no\n'
    trace = find_last_traceback("noise\n" + text + "[rank1]: later noise\n")
    assert trace and trace.text.endswith('\n  File "a"\nValueError: no')


def test_tee_prefix_is_removed() -> None:
    trace = find_last_traceback(
        "[default1]:[rank1]: Traceback (most recent call last):\n"
        '[default1]:[rank1]:   File "a"\n[default1]:[rank1]: KeyError: 1\n'
    )
    assert trace and trace.message == "KeyError: 1"


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("def f(:\n", "SyntaxError"),
        ("if 1:\npass\n", "IndentationError"),
        ("if 1:\n\tpass\n        pass\n", "TabError"),
    ],
)
def test_syntax_error_without_header(source: str, error: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(source)
    stderr = subprocess.run([sys.executable, tmp_path / "train.py"], capture_output=True, text=True, check=False).stderr
    trace = find_last_traceback("a warning\n" + stderr)
    assert trace and trace.message.startswith(error + ": ")
    assert trace.text.startswith(f'  File "{tmp_path}/train.py", line ')
    assert find_last_traceback("SyntaxError: said by somebody\n") is None


def test_incomplete_traceback_is_ignored() -> None:
    assert find_last_traceback('Traceback (most recent call last):\n  File "a"') is None
    assert find_last_traceback("") is None and find_last_traceback("all is well\n") is None


@given(st.text(max_size=200))
def test_arbitrary_text_does_not_raise(text: str) -> None:
    find_last_traceback(text)
    find_last_traceback("Traceback (most recent call last):\n" + text)
