"""Finding the traceback that matters in what a program printed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.agent.last_traceback import find


def stderr_of(program: str) -> str:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr


def test_of_a_chain_the_last_one_is_what_ended_the_program() -> None:
    found = find(stderr_of("try:\n  1/0\nexcept Exception as e:\n  raise ValueError('second') from e"))
    assert found and found.message == "ValueError: second" and "ZeroDivision" not in found.text


def test_an_error_that_was_handled_before_is_not_it() -> None:
    found = find(stderr_of("import traceback\ntry:\n  1/0\nexcept Exception: traceback.print_exc()\n{}['k']"))
    assert found and found.message == "KeyError: 'k'"


def test_torch_puts_the_rank_before_every_line() -> None:
    text = '[rank1]: Traceback (most recent call last):\n[rank1]:   File "a"\n[rank1]: ValueError: no\n'
    found = find("noise\n" + text + "[rank1]: later noise\n")
    assert found and found.text.endswith('\n  File "a"\nValueError: no')


def test_a_tee_puts_its_own_word_before_torchs() -> None:
    found = find(
        '[default1]:[rank1]: Traceback (most recent call last):\n[default1]:[rank1]:   File "a"\n[default1]:[rank1]: KeyError: 1\n'
    )
    assert found and found.message == "KeyError: 1"


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("def f(:\n", "SyntaxError"),
        ("if 1:\npass\n", "IndentationError"),
        ("if 1:\n\tpass\n        pass\n", "TabError"),
    ],
)
def test_a_program_that_is_not_python_has_no_traceback_but_a_place(source: str, error: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(source)
    told = subprocess.run([sys.executable, tmp_path / "train.py"], capture_output=True, text=True, check=False).stderr
    found = find("a warning\n" + told)
    assert found and found.message.startswith(error + ": ")
    assert found.text.startswith(f'  File "{tmp_path}/train.py", line ')
    assert find("SyntaxError: said by somebody\n") is None


def test_a_traceback_without_its_end_is_none() -> None:
    assert find('Traceback (most recent call last):\n  File "a"') is None
    assert find("") is None and find("all is well\n") is None


@given(st.text(max_size=200))
def test_no_text_breaks_it(text: str) -> None:
    find(text)
    find("Traceback (most recent call last):\n" + text)
