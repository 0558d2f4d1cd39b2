"""Tests that a function is sent with what it uses, or is refused. The packed script runs in a process of its own."""

from __future__ import annotations

import linecache
import subprocess
import sys
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from disttrain.sdk import BadInput
from disttrain.sdk.function.script import SCRIPT_NAME, pack_function

Namespace = dict[str, Any]
Loader = Callable[..., Namespace]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Loader]:
    """Return a function that runs a script as `__main__`, next to further files, and returns its variables."""
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.syspath_prepend(project)

    def run(source: str, files: dict[str, str] | None = None) -> Namespace:
        for name, text in {"submit.py": source, **(files or {})}.items():
            (project / name).parent.mkdir(exist_ok=True)
            (project / name).write_text(dedent(text))
        main = types.ModuleType("__main__")
        main.__file__ = str(project / "submit.py")
        monkeypatch.setitem(sys.modules, "__main__", main)
        exec(compile(dedent(source), main.__file__, "exec", dont_inherit=True), vars(main))
        return vars(main)

    before = set(sys.modules)
    yield run
    for name in sys.modules.keys() - before:
        if str(project) in repr(sys.modules[name]):
            del sys.modules[name]


def run_cells(monkeypatch: pytest.MonkeyPatch, *cells: str) -> Namespace:
    """Run cells as IPython does, with their source only in `linecache` and in the input history."""
    main = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    history = vars(main)["_ih"] = [""]
    for number, cell in enumerate(map(dedent, cells)):
        name = f"<ipython-input-{number}-0123>"
        history.append(cell)
        monkeypatch.setitem(linecache.cache, name, (len(cell), None, cell.splitlines(keepends=True), name))
        exec(compile(cell, name, "exec", dont_inherit=True), vars(main))
    return vars(main)


def run_packed(folder: Path, files: dict[str, bytes]) -> str:
    for name, content in files.items():
        (folder / "worker" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "worker" / name).write_bytes(content)
    command = [sys.executable, "-E", "-S", SCRIPT_NAME]
    done = subprocess.run(command, cwd=folder / "worker", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + files[SCRIPT_NAME].decode()
    return done.stdout


SCRIPT = """
    import argparse, functools, logging, os.path
    import xml.dom.minidom
    from dataclasses import dataclass, field
    from enum import Enum
    from math import sqrt as root
    from pathlib import Path

    from disttrain.sdk import Client
    from layers.dense import scale
    import settings

    print("top-level code")
    logger = logging.getLogger("train")
    args = argparse.Namespace(epochs=2, out=Path("out"))
    SIZES = {"a": (1,), "b": [float("inf"), None], "c": {3, 2}}
    LR = 0.1
    LR *= 2
    width = 4

    def twice(function):
        @functools.wraps(function)
        def call(*values):
            return function(*values) * FACTOR
        return call

    FACTOR = 2

    class Base:
        def copy(self):
            return Net()

    class Net(Base):
        width = width
        depth = 1

        def __init__(self):
            super().__init__()

    Net.depth = 3

    class Mode(Enum):
        FAST = 1

    @dataclass
    class Config:
        rate: float = LR
        tags: list[Path] = field(default_factory=list)

    config = Config(tags=["x"])

    @twice
    def count(n):
        return n + count(n - 1) if n else 0

    def train(seed, kind, lr=LR):
        global best
        best = [scale(n) for n in range(args.epochs)]
        net = Base().copy()
        print(seed, kind.__name__, lr, best, SIZES, root(4), config, net.width, net.depth, count(2), Mode.FAST)
        print(settings.NAME, logger.name, os.path.join(args.out, "a"), xml.dom.minidom.__name__)
"""
MODULES = {
    "settings.py": "NAME = 'run'",
    "unused.py": "",
    "constants.py": "BASE = 10",
    "layers/__init__.py": "",
    "layers/dense.py": "from .util import BASE\ndef scale(n): return n * BASE",
    "layers/util.py": "from constants import BASE",
}


def test_script_gives_same_output(load: Loader, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    namespace = load(SCRIPT, MODULES)
    arguments = {"seed": 1, "kind": namespace["Net"]}
    files = pack_function(namespace["train"], arguments)
    capsys.readouterr()
    namespace["train"](**arguments)
    assert run_packed(tmp_path, files) == capsys.readouterr().out
    assert files.keys() == MODULES.keys() - {"unused.py"} | {SCRIPT_NAME}
    assert b"top-level code" not in files[SCRIPT_NAME] and b"disttrain" not in files[SCRIPT_NAME]


def test_changed_class_attributes_are_sent(load: Loader, tmp_path: Path) -> None:
    source = """
        import os
        from pathlib import Path

        class Config:
            epochs = 1
            batch = 4 * 8
            steps = epochs * 100
            sizes = list(range(2))
            _out = Path("a")
            reduce = min
            folder = os.path.basename(os.getcwd())

        def train():
            c = Config
            print(c.epochs, c.batch, c.steps, c.sizes, c._out, c.reduce(1, 2), c.folder)

        Config.epochs = 10
        Config.batch = 256
        Config.sizes.append(7)
        Config.reduce = max
        setattr(Config, "_out", Path("b"))
    """
    assert run_packed(tmp_path, pack_function(load(source)["train"])) == "10 256 100 [0, 1, 7] b 2 worker\n"


def test_notebook_uses_latest_definitions(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    namespace = run_cells(
        monkeypatch,
        "import json\nfrom dataclasses import asdict, dataclass\nSTEPS = 1",
        "@dataclass\nclass Config:\n    old: int = 1",
        "class Net:\n    def size(self):\n        return 7",
        "def train():\n    print(json.dumps(asdict(Config())), Net().size(), STEPS)",
        "@dataclass\nclass Config:\n    new: int = 2",
        "STEPS = 5",
    )
    assert run_packed(tmp_path, pack_function(namespace["train"])) == '{"new": 2} 7 5\n'


def test_closure_and_nested_string(load: Loader, tmp_path: Path) -> None:
    source = '''
        from __future__ import annotations
        size = "global"

        def make(size, rate):
            def train(rate: Undefined = rate):
                print(size, rate, repr("""a
                b"""))
            return train
    '''
    files = pack_function(load(source)["make"](8, 0.5))
    assert run_packed(tmp_path, files) == "8 0.5 'a\\n        b'\n"


def test_function_of_module_is_imported(load: Loader, tmp_path: Path) -> None:
    module = "import random\nSTATE = random.Random(1)\ndef main(n): print(STATE.randrange(n))"
    files = pack_function(load("from job import main", {"job.py": module})["main"], {"n": 1})
    assert run_packed(tmp_path, files) == "0\n"


def test_function_of_submitting_module_is_extracted(load: Loader, tmp_path: Path) -> None:
    module = "from disttrain.sdk import Client\nprint('submits')\ndef main(): print('trains')"
    files = pack_function(load("from job import main", {"job.py": module})["main"])
    assert list(files) == [SCRIPT_NAME] and run_packed(tmp_path, files) == "trains\n"


def test_script_does_not_depend_on_cell_order(monkeypatch: pytest.MonkeyPatch) -> None:
    cells = ("A = {'x', 'y', 'z'}", "B = 2", "def train(): print(A, B)")
    first = pack_function(run_cells(monkeypatch, *cells)["train"])
    assert first == pack_function(run_cells(monkeypatch, *reversed(cells))["train"])


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import io\nlog = io.StringIO()\ndef train(): log.write('')", "train uses 'log', .* type _io.StringIO"),
        ("data = [object()]\ndef load(): return data\ndef train(): load()", "load uses 'data', .* type object"),
        ("def make(x):\n def train(): print(x)\n return train\ntrain = make(iter(()))", "train uses 'x'"),
        ("def make(x):\n def train():\n  nonlocal x\n  x = 1\n return train\ntrain = make(0)", "nonlocal"),
        ("def train(): print(torch)", "'torch', which is not defined"),
        ("import os\nR = int(os.getenv('RANK', 0))\nMAIN = R == 0\ndef train(): print(MAIN)", "describes this machine"),
        ("import os\nif 'X' in os.environ: D = 1\nelse: D = 2\ndef train(): print(D)", "describes this machine"),
        (
            "def has_gpu(): return 0 and cuda.is_available()\nGPU = has_gpu()\ndef train(): GPU",
            "describes this machine",
        ),
        ("import os\ndef f():\n r = os.getenv('RANK')\n def train(): r\n return train\ntrain = f()", "this machine"),
        ("import random\nrandom.seed(0)\ndef train(): random.random()", r"`random.seed\(0\)` is outside train"),
        ("def train(): pass\ndef main(client):\n set_seed(0)\n client.train(train)", r"`set_seed\(0\)` is outside"),
        (
            "import random\ndef a(): random.seed(0)\ndef setup(): a()\nsetup()\ndef train(): pass",
            r"`random.seed\(0\)` is outside",
        ),
        ("f = lambda: 1\ndef train(): f()", "it is a lambda"),
        ("train = lambda: 1", "not a lambda"),
        ("import functools\ntrain = functools.partial(print)", "not an object of type functools.partial"),
        ("train = None", "without calling it"),
        ("async def train(): pass", "async or a generator"),
        ("def train(lr): pass", "missing a required argument: 'lr'"),
        ("exec('def train(): pass')", "source code is not available"),
        ("import functools\ndef f(): pass\ng = functools.cache(f)\ndef train(): g()", "a wrapper around f"),
        ("def d(f):\n def call(): f()\n return call\n@d\ndef train(): pass", "functools.wraps"),
        ("LR = 1\ndef train(lr=LR): print(LR)\nLR = 2", "'LR' has another value"),
        ("LR = 1\ndef train(lr=2 * LR): pass\nLR = 2", r"the default `2 \* LR` had another value"),
        ("N = 1\nclass C:\n def f(self, n=N): pass\nN = 2\ndef train(): C", "the default `N` had"),
        ("import dataclasses as d\nN = 1\n@d.dataclass\nclass C: n: int = N\nN = 2\ndef train(): C", "default `n`"),
        ("class C: x = None\nsetattr(C, 'x', object())\ndef train(): C", "has changed C.x, .* type object"),
        ("class C: x = object()\nC.x = object()\ndef train(): C", "has changed C.x, .* type object"),
        ("x = []\nx.append(x)\ndef train(): print(x)", "refers to itself"),
        ("from disttrain.sdk import Client\ndef train(): Client()", "the SDK is not installed there"),
        ("import disttrain.sdk\ndef train(): import submit", "submit.py, which imports the disttrain SDK"),
    ],
)
def test_refusals(load: Loader, source: str, expected: str) -> None:
    with pytest.raises(BadInput, match=expected):
        pack_function(load(source)["train"])


@pytest.mark.parametrize("change", ["config.RATES['lr'] = 2", "RATES['lr'] *= 2", "RATES.update(lr=2)"])
def test_change_to_own_module_is_refused(load: Loader, change: str) -> None:
    source = f"import config\nfrom config import RATES\n{change}\ndef train(): print(RATES)"
    with pytest.raises(BadInput, match="would not run in the workers"):
        pack_function(load(source, {"config.py": "RATES = {'lr': 1}"})["train"])


def test_dropped_variable_is_logged(load: Loader, caplog: pytest.LogCaptureFixture) -> None:
    source = """
        import os, random
        if False:
            random.seed(0)
            os.environ["TOKEN"] = "hidden"
            os.environ.setdefault("PASSED", "1")

        def train():
            random.seed(0)
    """
    pack_function(load(source)["train"], variables={"PASSED"})
    assert "workers: os.environ['TOKEN']. " in caplog.text and "hidden" not in caplog.text


def test_argument_that_cannot_be_sent(load: Loader) -> None:
    with pytest.raises(BadInput, match="func_args has 'data', .* type bytearray"):
        pack_function(load("def train(data): pass")["train"], {"data": {"x": bytearray()}})
