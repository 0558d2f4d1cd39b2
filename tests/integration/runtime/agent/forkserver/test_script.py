"""Tests that a script behaves the same under the fork server's runner as under the interpreter."""

from __future__ import annotations

import gzip
import os
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from disttrain_runtime.agent.launching.python_command import PythonCommand, can_fork, parse_python_command

RUNNER = (
    "import sys; from disttrain_runtime.agent.forkserver import script; "
    "script.leave(script.main([sys.executable, *sys.argv[1:]], {}))"
)
PROGRAMS = {
    "identity": "import sys, os; print(__name__, __file__, sys.argv, sys.path[0], __doc__, __spec__ if False else '')",
    "succeeds": "print('done')",
    "exit code": "import sys; sys.exit(3)",
    "exit message": "raise SystemExit('not today')",
    "bare exit": "raise SystemExit",
    "raises": "def f():\n    raise ValueError('bad data')\n\nf()",
    "chained exception": "try:\n    1 / 0\nexcept ZeroDivisionError as e:\n    raise KeyError('x') from e",
    "syntax error": "def f(:\n",
    "reads annotations": "def f(x: int): pass\nprint(f.__annotations__, type(__builtins__))",
    "excepthook": "import sys\nsys.excepthook = lambda kind, error, trace: print('hook', kind.__name__)\n1 / 0",
    "has exit handlers": "import atexit; atexit.register(print, 'bye')",
    "has a thread": "import threading, time; threading.Thread(target=lambda: (time.sleep(0.2), print('late'))).start()",
    "imports a neighbour": "import neighbour; print(neighbour.NAME)",
    "is imported by pickle": "import sys\nclass A: pass\nprint(sys.modules['__main__'].A is A, A.__module__)",
    "starts children": "import multiprocessing as m\ndef f(x): return x + 1\n"
    "if __name__ == '__main__':\n    print(m.get_context('spawn').Pool(1).map(f, [1, 2]))",
}


def run(arguments: list[str], folder: Path, *, use_runner: bool) -> tuple[int, str, str]:
    command = [sys.executable, *(["-c", RUNNER] if use_runner else []), *arguments]
    result = subprocess.run(command, cwd=folder, env=dict(os.environ), capture_output=True, text=True, check=False)
    return result.returncode, result.stdout, result.stderr


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "neighbour.py").write_text("NAME = 'next door'")
    return tmp_path


@pytest.mark.parametrize("name", PROGRAMS)
def test_script_matches_interpreter(name: str, folder: Path) -> None:
    (folder / "code" / "train.py").write_text(PROGRAMS[name])
    arguments = ["code/train.py", "--lr", "0.1"]
    assert run(arguments, folder, use_runner=True) == run(arguments, folder, use_runner=False)


def test_one_liner_matches_interpreter(folder: Path) -> None:
    arguments = ["-c", "import sys\nif False: import torch\nprint(__name__, sys.argv, repr(sys.path[0]))", "-x"]
    assert run(arguments, folder, use_runner=True) == run(arguments, folder, use_runner=False)


@pytest.mark.parametrize("is_forked", [True, False])
def test_frozen_exception_is_printed(folder: Path, monkeypatch: pytest.MonkeyPatch, *, is_forked: bool) -> None:
    (folder / "train.py").write_text(
        "from dataclasses import dataclass\n@dataclass(frozen=True)\nclass DataError(Exception):\n    row: int\n"
        "raise DataError(7)\nfor loss in []:\n    loss.backward()\n"
    )
    if not is_forked:
        (folder / "sitecustomize.py").write_text(
            "from disttrain_runtime.integrations.loops.source import loading\nloading.take_over_script()"
        )
        monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    code, _, errors = run(["train.py"], folder, use_runner=is_forked)
    assert (code, errors.splitlines()[-1], errors.count('File "')) == (1, "DataError: 7", 1)


@pytest.mark.parametrize("form", ["relative", "dotted", "absolute", "from root", "link", "safe path"])
def test_loop_without_fork_server_matches_interpreter(folder: Path, form: str) -> None:
    script = folder / "code" / "train.py"
    script.write_text(
        "import sys\nprint(__name__, __file__, __spec__, sys.argv, sys.path)\n"
        "print(len(sys._getframe().f_code.co_code), file=sys.stderr)\n"
        "sys.exit(3)\nfor loss in []:\n    loss.backward()\n"
    )
    (folder / "link.py").symlink_to(script)
    cwd, *arguments = {
        "relative": (folder, "code/train.py"),
        "dotted": (folder, "./code/../code/train.py"),
        "absolute": (folder, script),
        "from root": ("/", str(script)[1:]),
        "link": (folder, "link.py"),
        "safe path": (folder, "-P", script),
    }[form]
    env = os.environ | {"PYTHONPATH": os.pathsep.join([str(folder), *filter(None, sys.path)])}
    results = []
    for call in ("", "loading.take_over_script()"):
        imports = "import sys\nfrom disttrain_runtime.integrations.loops.source import loading"
        (folder / "sitecustomize.py").write_text(f"{imports}\ndel sys.addaudithook\n{call}")
        results.append(subprocess.run([sys.executable, *arguments], cwd=cwd, env=env, capture_output=True, check=False))
    plain, rewritten = results
    assert (rewritten.returncode, rewritten.stdout) == (3, plain.stdout)
    assert int(rewritten.stderr) > int(plain.stderr)


def test_blocked_reader_does_not_delay_exit(folder: Path) -> None:
    (folder / "train.py").write_text(
        "import subprocess, threading, time\n"
        "child = subprocess.Popen(['sleep', '60'], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)\n"
        "threading.Thread(target=child.stdout.read, daemon=True).start()\ntime.sleep(0.2)\nprint(child.pid)"
    )
    command = [sys.executable, "-c", RUNNER, "train.py"]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True, timeout=40)
    os.kill(int(result.stdout), signal.SIGKILL)


@pytest.mark.parametrize("use_runner", [True, False])
def test_unclosed_files_are_flushed(folder: Path, *, use_runner: bool) -> None:
    (folder / "train.py").write_text(
        "import builtins, gzip\n"
        "builtins.log = open('log', 'w'); log.write('the last line')\n"
        "archive = gzip.open('log.gz', 'wt'); archive.write('the last line')\n"
    )
    assert run(["train.py"], folder, use_runner=use_runner) == (0, "", "")
    assert (folder / "log").read_text() == "the last line"
    assert gzip.decompress((folder / "log.gz").read_bytes()) == b"the last line"


@pytest.mark.parametrize("use_runner", [True, False])
def test_unclosed_archive_is_complete(folder: Path, *, use_runner: bool) -> None:
    (folder / "train.py").write_text(
        "import zipfile\narchive = zipfile.ZipFile('out.zip', 'w'); archive.writestr('loss', '0.1')\n"
    )
    assert run(["train.py"], folder, use_runner=use_runner) == (0, "", "")
    assert zipfile.ZipFile(folder / "out.zip").read("loss") == b"0.1"


def test_exit_skips_finalization(folder: Path) -> None:
    """The threads of torch can abort an interpreter that is finalizing (pytorch/pytorch#190489)."""
    (folder / "train.py").write_text(
        "import os\nclass Probe:\n    def __del__(self, write=os.write): write(1, b'finalized')\nprobe = Probe()"
    )
    assert run(["train.py"], folder, use_runner=False) == (0, "finalized", "")
    assert run(["train.py"], folder, use_runner=True) == (0, "", "")


@pytest.mark.parametrize(
    "program",
    [
        "import sys; print(__name__, __package__, __file__, __spec__.name, sys.argv, sys.path[0])",
        "import pickle, threading, time\nclass A: pass\n"
        "threading.Thread(target=lambda: (time.sleep(0.2), print(pickle.dumps(A())))).start()",
    ],
    ids=["identity", "a thread that pickles late"],
)
def test_module_matches_interpreter(program: str, folder: Path) -> None:
    (folder / "code" / "__init__.py").write_text("")
    (folder / "code" / "train.py").write_text(program)
    arguments = ["-m", "code.train", "x"]
    assert run(arguments, folder, use_runner=True) == run(arguments, folder, use_runner=False)


def test_missing_module_message(folder: Path) -> None:
    assert run(["-m", "trainn"], folder, use_runner=True) == run(["-m", "trainn"], folder, use_runner=False)


def test_missing_file_message(folder: Path) -> None:
    assert run(["code/no.py"], folder, use_runner=True) == run(["code/no.py"], folder, use_runner=False)


@pytest.mark.parametrize(
    ("argv", "program"),
    [
        (["python", "train.py", "--lr", "1"], PythonCommand("train.py", None, ("--lr", "1"))),
        (["python", "-u", "train.py"], PythonCommand("train.py", None, ())),
        (["python", "-u", "-m", "pkg.train", "-m"], PythonCommand(None, "pkg.train", ("-m",))),
        (["python", "-c", "print()"], None),
        (["python", "-O", "train.py"], None),
        (["python", "-"], None),
        (["python"], None),
        (["python", "folder"], None),
    ],
)
def test_parse_python_command(argv: list[str], program: PythonCommand | None) -> None:
    assert parse_python_command(argv) == program


def test_can_fork_requires_same_interpreter(tmp_path: Path) -> None:
    bin_directory = str(Path(sys.executable).parent)
    assert can_fork([sys.executable, "train.py"], None)
    assert can_fork(["python", "train.py"], bin_directory)
    assert not can_fork(["bash", "train.py"], None)
    assert not can_fork(["python", "train.py"], str(tmp_path)), "there is none on this PATH"
    (tmp_path / "python").symlink_to(sys.executable)
    assert not can_fork(["python", "train.py"], str(tmp_path)), "a link from another environment"
    assert not can_fork([], None)
