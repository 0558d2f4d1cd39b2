"""Tests which packages the fork server imports for a script, and that the script cannot tell the difference."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_runtime.agent.forkserver.import_scan import Import, SetVariable, Step, scan_program
from disttrain_runtime.agent.launching.python_command import PythonCommand, parse_python_command

PACKAGES = {
    "plain": "import os\nPID = os.getpid()\nos.environ['SET_BY_PLAIN'] = 'yes'",
    "cached": "import os\nPID, HOME = os.getpid(), os.environ.get('CACHE_HOME')",
    "ranked": "import os\nPID, RANK = os.getpid(), os.getenv('RANK')",
    "threaded": "import os, threading, time\nPID = os.getpid()\n"
    "threading.Thread(target=time.sleep, args=[60], daemon=True).start()",
    "logged": "import os\nPID, FILE = os.getpid(), open(__file__)",
    "transformers": "",
    "rare": "",
    "drawing": "import os, random\nPID, ID = os.getpid(), (random.getrandbits(24), random.random())",
    "peft": "import drawing",
    "trl": "import importlib\nimportlib.import_module('drawing')",
    "choosing": "import random\nID = [random.randrange(5) for _ in range(50)]",
    "seeding": "import random\nrandom.seed(5)",
    "numpy_seeding": "import numpy\nnumpy.random.seed(5)",
    "torch_drawing": "import torch\ntorch.rand(1)",
    "private": "import random\nUNSEEDED, SEEDED = random.Random(), random.Random(1)",
}
SERVER = """
import os, sys
from disttrain_runtime.agent.forkserver import script
environment = {name: value for name, value in os.environ.items() if "PRELOAD" not in name}
script.preload([])
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
os.environ.clear()
os.environ.update(environment, RANK="1", DISTTRAIN_INSTRUMENTATION="Full")
script.leave(script.main([sys.executable, "train.py"], os.environ))
"""
TASK_SERVER = """
import os, sys
from pathlib import Path
from disttrain_runtime.agent.forkserver import server
environment = {name: value for name, value in os.environ.items() if "PRELOAD" not in name}
Path("worker.py").write_text('''
import os, random
from disttrain_runtime import instrumentation
os.environ["CACHE_HOME"] = "set by torch"
leave = exit
def main(*_):
    instrumentation.install_for_task()
    random.seed(0)
    import train
if __name__ == "__main__":
    main()
''')
worker = server.import_modules(["worker"])
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
os.environ.clear()
os.environ.update(environment, RANK="1")
server.run_program(worker, [sys.executable, "-m", "worker"])
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site-packages").mkdir()
    for name, source in PACKAGES.items():
        (tmp_path / "site-packages" / f"{name}.py").write_text(source)
    monkeypatch.chdir(tmp_path)


def scan(files: dict[str, str], *argv: str) -> list[Step]:
    for name, source in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(source)
    program = parse_python_command(["python", *(argv or ["train.py"])])
    assert program is not None
    return scan_program(program, [str(Path("site-packages").absolute())])


def run_forked(source: str, server: str = SERVER) -> tuple[str, str]:
    """Run a script as a forked rank 1, and return its last line and everything else that was printed."""
    Path("train.py").write_text(source)
    run = json.dumps({"command": ["python", "train.py"]} if server != TASK_SERVER else {"entrypoint": "train:build"})
    path = os.pathsep.join([str(Path("site-packages").absolute()), *map(os.path.abspath, sys.path)])
    result = subprocess.run(
        [sys.executable, "-c", server],
        env={**os.environ, env.RUN: run, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    *before, last = result.stdout.splitlines()
    return last, "\n".join(before) + result.stderr


def test_scan_follows_user_modules_and_wrapped_script() -> None:
    files = {
        "wrap.py": "import json, plain, missing",
        "train.py": "from code_.model import Net\ndef main():\n    import rare\n    from transformers import Trainer",
        "code_/__init__.py": "from . import data",
        "code_/data.py": "import cached as c\nc.HOME\nif TYPE_CHECKING:\n    import transformers",
        "code_/model.py": "try:\n    import ranked\nexcept ImportError:\n    import rare",
    }
    assert scan(files, "wrap.py", "train.py") == [
        Import("plain"),
        Import("cached", ("HOME",)),
        Import("ranked"),
        Import("transformers", ("Trainer",)),
    ]


def test_scan_never_lists_user_code() -> None:
    assert scan({"train.py": "import plain", "plain.py": "import rare"}) == [Import("rare")]
    assert scan({"site-packages/tool.py": "import rare"}, "-m", "tool") == [Import("rare")]
    assert scan({"train.py": "def ("}) == []


def test_scan_stops_at_unknown_environment() -> None:
    source = "import os\nos.environ['A'] = '1'\nimport plain\nos.environ['B'] = os.getcwd()\nimport cached"
    assert scan({"train.py": source}) == [SetVariable("A", "1"), Import("plain")]


@pytest.mark.parametrize(
    "call",
    [
        "os.system('pip install -U cached')",
        "def install(name):\n    subprocess.check_call([sys.executable, '-m', 'pip', 'install', name])",
    ],
)
def test_scan_stops_at_pip_install(call: str) -> None:
    source = f"print('pip install plain')\nimport plain\n{call}\nimport cached"
    assert scan({"train.py": source}) == [Import("plain")]


def test_only_torch_one_liners_are_forked() -> None:
    assert parse_python_command(["python", "-c", "import os, torch", "x"]) == PythonCommand(
        None, None, ("x",), "import os, torch"
    )
    assert parse_python_command(["python", "-c", "print('torch')"]) is None


def test_packages_are_preloaded_with_constant_variables() -> None:
    source = (
        "import os\nos.environ['CACHE_HOME'] = '/data'\nimport plain, cached\n"
        "print(plain.PID == cached.PID != os.getpid(), cached.HOME, os.environ['SET_BY_PLAIN'])"
    )
    assert run_forked(source) == ("True /data yes", "")


@pytest.mark.parametrize(
    ("package", "reason"), [("ranked", "reads RANK"), ("threaded", "starts threads"), ("logged", "opens /")]
)
def test_unsafe_package_is_left_to_rank(package: str, reason: str) -> None:
    source = f"import os, plain, {package}\nprint(plain.PID != os.getpid(), {package}.PID == os.getpid())"
    last, log = run_forked(source)
    assert last == "True True" and f"{package} is not preloaded, because importing it {reason}" in log


def test_hidden_environment_change_starts_rank_again() -> None:
    source = "import os\nexec(\"os.environ['CACHE_HOME'] = '/late'\")\nimport cached\nprint(cached.HOME)"
    assert run_forked(source)[0] == "/late"


def test_module_on_added_path_wins() -> None:
    Path("src").mkdir()
    Path("src/plain.py").write_text("PID = 'mine'")
    assert run_forked("import sys\nsys.path.insert(0, 'src')\nimport plain\nprint(plain.PID)")[0] == "mine"


def run_unforked(source: str) -> str:
    return run_forked(source, "exec(open('train.py').read())")[0]


@pytest.mark.parametrize(
    "body",
    [
        "random.seed(0)\nimport drawing",
        "import drawing\nrandom.seed(0)\nimport peft",
        "def unused():\n    import peft\ndef main():\n    import trl\nrandom.seed(0)\nmain()",
        "def unused():\n    import peft\nrandom.seed(0)",
        "def unused():\n    import peft\nrandom.seed(0)\nimportlib.import_module('peft')",
    ],
)
def test_draws_of_preloaded_import_are_repeated(body: str) -> None:
    source = f"import importlib, os, random\n{body}\nprint(random.random(), flush=True)\n"
    is_preloaded, number = run_forked(source + "import drawing\nprint(drawing.PID != os.getpid())")
    assert (is_preloaded, number) == ("True", run_unforked(source))


@pytest.mark.parametrize(
    ("package", "module", "seed", "draw"),
    [
        ("choosing", "random", "seed(0)", "random()"),
        ("seeding", "random", "seed(0)", "random()"),
        ("numpy_seeding", "numpy", "random.seed(0)", "random.rand()"),
        pytest.param("torch_drawing", "torch", "manual_seed(0)", "rand(1)", marks=[pytest.mark.torch]),
    ],
)
def test_other_use_of_generator_is_left_to_rank(package: str, module: str, seed: str, draw: str) -> None:
    source = f"import {module}\n{module}.{seed}\nimport {package}\nprint({module}.{draw})"
    last, log = run_forked(source)
    assert last == run_unforked(source) and f"{package} is not preloaded" in log


def test_unseeded_generators_differ_between_ranks() -> None:
    server = SERVER.replace("if os.fork():", "if os.fork() and os.wait() and os.fork():")
    source = (
        "import random, numpy.random, private\n"
        "print(random.random(), numpy.random.rand(), private.UNSEEDED.random(), private.SEEDED.random())"
    )
    one, other = map(str.split, run_forked(source, server))
    assert [a == b for a, b in zip(one, other, strict=True)] == [False, False, False, True]


def test_safe_packages_of_task_are_preloaded() -> None:
    source = "import os, cached, ranked\nprint(cached.PID == os.getppid(), ranked.RANK)"
    last, output = run_forked(source, TASK_SERVER)
    assert last == "True 1" and "ranked is not preloaded" in output


def test_task_starts_again_after_conflict() -> None:
    source = "import os\nvariables = os.environ\nvariables['CACHE_HOME'] = 'own'\nimport cached\nprint(cached.HOME)"
    last, output = run_forked(source, TASK_SERVER)
    assert last == "own" and "changes CACHE_HOME before it imports cached" in output


def test_preloading_keeps_random_numbers_of_task() -> None:
    generator = random.Random(0)
    generator.getrandbits(24), generator.random()
    source = "import os, random, drawing\nprint(drawing.PID == os.getppid(), random.random())"
    assert run_forked(source, TASK_SERVER)[0] == f"True {generator.random()}"
