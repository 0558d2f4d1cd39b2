"""Tests that a function's own text is sent, or that it is refused. The script runs in a process of its own."""

from __future__ import annotations

import functools
import linecache
import subprocess
import sys
from collections import OrderedDict
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path, PurePosixPath
from textwrap import dedent
from typing import Any

import pytest

from disttrain.sdk import BadInput
from disttrain.sdk.function import build_script

Loader = Callable[[str], Any]


@pytest.fixture
def load(tmp_path: Path) -> Loader:
    """Return a function that runs a script as `__main__` and returns its variable `train`."""

    def run(source: str) -> Any:
        path = tmp_path / "submit.py"
        path.write_text(dedent(source))
        variables = {"__name__": "__main__", "__file__": str(path)}
        exec(compile(dedent(source), path, "exec", dont_inherit=True), variables)
        return variables["train"]

    return run


def run_cells(monkeypatch: pytest.MonkeyPatch, *cells: str) -> Any:
    """Run cells as IPython does, with their source only in `linecache`, and return the variable `train`."""
    variables = {"__name__": "__main__", "open": functools.wraps(open)(lambda *_: None)}
    monkeypatch.setattr("builtins.display", print, raising=False)
    for number, cell in enumerate(cells):
        name = f"<ipython-input-{number}-0123>"
        monkeypatch.setitem(linecache.cache, name, (len(cell), None, cell.splitlines(keepends=True), name))
        exec(compile(cell, name, "exec", dont_inherit=True), variables)
    return variables["train"]


def run_script(script: str) -> str:
    done = subprocess.run([sys.executable, "-I", "-S"], input=script, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + script
    return done.stdout


def test_script_gives_same_output(load: Loader, capsys: pytest.CaptureFixture[str]) -> None:
    train = load("""
        print("top-level code")
        size = math = "global"

        def train(size: int, values: dict[str, object], rate=2 * 0.1):
            import math
            from dataclasses import dataclass

            @dataclass
            class Config:
                width: int = size

                def __str__(self):
                    return super().__str__()[-9:]

            print(__name__, Config(), [math.sqrt(n) * rate for n in range(size)], values)
            if size:
                train(0, {})
    """)
    values = {"a": (1,), "b": [float("-inf"), float("nan"), None, True], (1, 2): b"\0", "c": "it's\n{0}", "d": ()}
    capsys.readouterr()
    train(size=2, values=values)
    assert run_script(build_script(train, {"size": 2, "values": values})) == capsys.readouterr().out


def test_nested_function_keeps_multiline_string(load: Loader) -> None:
    train = load('''
        def make():
            def train():
                print(repr("""a
                b
        c"""))
            return train

        train = make()
    ''')
    assert run_script(build_script(train)) == "'a\\n        b\\nc'\n"


def test_lazy_annotations_stay_lazy(load: Loader) -> None:
    train = load("""
        from __future__ import annotations

        def train():
            class Net:
                def copy(self) -> Net: ...
            print("defined")
    """)
    assert run_script(build_script(train)) == "defined\n"


def test_notebook_function_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    train = run_cells(monkeypatch, "def train(): print('old')", "x = 1\ndef train():\n    print(open.__name__)")
    assert run_script(build_script(train)) == "open\n"


def test_default_that_shadows_a_builtin_is_refused(load: Loader) -> None:
    train = load("""
        def make(input):
            def train(kind=float, *, path=input): pass
            return train

        train = make("data.csv")
    """)
    with pytest.raises(BadInput, match="train uses 'input' from outside"):
        build_script(train)


def test_notebook_names_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(BadInput, match="train uses 'STEPS', 'display' from outside"):
        build_script(run_cells(monkeypatch, "STEPS = 1", "def train(): display(STEPS)"))


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("import os\ndef train(): os.getcwd()", "os"),
        ("def fit(): pass\ndef train(): fit()", "fit"),
        ("def train(): print(torch)", "torch"),
        ("from math import pow\ndef train(): pow(2, 2)", "pow"),
        ("N = 1\ndef train():\n global N\n N += 1", "N"),
        ("N = 1\ndef train():\n class Net:\n  def f(self): return [N for _ in ()]", "N"),
        ("def make(id):\n def train(): print(id)\n return train\ntrain = make(1)", "id"),
        ("def make(x):\n def train():\n  nonlocal x\n  x = 1\n return train\ntrain = make(0)", "x"),
        ("def make(rate):\n def train(rate=rate): pass\n return train\ntrain = make(0)", "rate"),
        ("LR = 1\ndef train(lr=2 * LR): pass", "LR"),
        ("from pathlib import Path\ndef train() -> Path: pass", "Path"),
        ("from __future__ import annotations\ndef train() -> Path: pass", "Path"),
        ("import functools\n@functools.cache\ndef train(): pass", "functools"),
    ],
)
def test_outside_name_is_refused(load: Loader, source: str, name: str) -> None:
    with pytest.raises(BadInput, match=f"train uses '{name}' from outside") as refusal:
        build_script(load(source))
    assert "inside train, or pass its value in func_args" in refusal.value.hint


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("train = lambda: 1", "not a lambda"),
        ("import functools\ntrain = functools.partial(print)", "not an object of type functools.partial"),
        ("class C:\n def f(self): pass\ntrain = C().f", "not an object of type method"),
        ("train = None", "without calling it"),
        ("async def train(): pass", "async or a generator"),
        ("def train(lr): pass", "missing a required argument: 'lr'"),
        ("exec('def train(): pass')", "source code of train is not available"),
        ("import functools\ndef f(): pass\ntrain = functools.cache(f)", "a wrapper around f"),
        ("def d(f):\n def call(): f()\n return call\n@d\ndef train(): pass", "call uses 'f'"),
    ],
)
def test_unsuitable_function_is_refused(load: Loader, source: str, expected: str) -> None:
    with pytest.raises(BadInput, match=expected):
        build_script(load(source))


def test_moved_function_is_refused(load: Loader, tmp_path: Path) -> None:
    train = load("def train(): pass")
    (tmp_path / "submit.py").write_text("def other(): pass\ndef train(): pass")
    with pytest.raises(BadInput, match="import it again"):
        build_script(train)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"x": [bytearray()]}, r"func_args\['data'\]\['x'\]\[0\] has the type bytearray"),
        ({PurePosixPath(): 1}, r"a key of func_args\['data'\] has the type pathlib\."),
        (HTTPStatus.OK, "type http.HTTPStatus"),
        (OrderedDict(), "type collections.OrderedDict"),
    ],
)
def test_argument_of_other_type_is_refused(load: Loader, value: object, expected: str) -> None:
    with pytest.raises(BadInput, match=expected):
        build_script(load("def train(data): pass"), {"data": value})


def test_cyclic_argument_is_refused(load: Loader) -> None:
    data: list[object] = []
    data.append(data)
    with pytest.raises(BadInput, match="contains itself"):
        build_script(load("def train(data): pass"), {"data": data})
