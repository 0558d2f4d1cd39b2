"""Run by us or by the interpreter: a program cannot tell, and neither can who reads its output."""

from __future__ import annotations

import gzip
import os
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from disttrain_runtime.agent.forkserver.script import Program, can_run, parse

US = "import sys; from disttrain_runtime import script; script.leave(script.main([sys.executable, *sys.argv[1:]], {}))"
PROGRAMS = {
    "who am I": "import sys, os; print(__name__, __file__, sys.argv, sys.path[0], __doc__, __spec__ if False else '')",
    "ends well": "print('done')",
    "ends with a code": "import sys; sys.exit(3)",
    "ends with words": "raise SystemExit('not today')",
    "ends with nothing": "raise SystemExit",
    "raises": "def f():\n    raise ValueError('bad data')\n\nf()",
    "raises from another": "try:\n    1 / 0\nexcept ZeroDivisionError as e:\n    raise KeyError('x') from e",
    "is not Python": "def f(:\n",
    "reads annotations": "def f(x: int): pass\nprint(f.__annotations__, type(__builtins__))",
    "hears of its own end": "import sys\nsys.excepthook = lambda kind, error, trace: print('hook', kind.__name__)\n1 / 0",
    "has exit handlers": "import atexit; atexit.register(print, 'bye')",
    "has a thread": "import threading, time; threading.Thread(target=lambda: (time.sleep(0.2), print('late'))).start()",
    "imports a neighbour": "import neighbour; print(neighbour.NAME)",
    "is imported by pickle": "import sys\nclass A: pass\nprint(sys.modules['__main__'].A is A, A.__module__)",
    "starts children": "import multiprocessing as m\ndef f(x): return x + 1\n"
    "if __name__ == '__main__':\n    print(m.get_context('spawn').Pool(1).map(f, [1, 2]))",
}

LATE = """from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist

store = dist.HashStore()
with ThreadPoolExecutor() as pool:
    groups = list(pool.map(lambda rank: dist.ProcessGroupGloo(store, rank, 2), range(2)))
for _ in range(100):
    for group in groups:
        group.allreduce([torch.ones(100_000)])
print("done")
"""


def run(arguments: list[str], folder: Path, *, by_us: bool) -> tuple[int, str, str]:
    command = [sys.executable, *(["-c", US] if by_us else []), *arguments]
    ended = subprocess.run(command, cwd=folder, env=dict(os.environ), capture_output=True, text=True, check=False)
    return ended.returncode, ended.stdout, ended.stderr


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "neighbour.py").write_text("NAME = 'next door'")
    return tmp_path


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_file_behaves_as_under_the_interpreter(name: str, folder: Path) -> None:
    (folder / "code" / "train.py").write_text(PROGRAMS[name])
    words = ["code/train.py", "--lr", "0.1"]
    assert run(words, folder, by_us=True) == run(words, folder, by_us=False)


def test_a_thread_that_still_reads_from_a_child_holds_up_no_end(folder: Path) -> None:
    (folder / "train.py").write_text(
        "import subprocess, threading, time\n"
        "child = subprocess.Popen(['sleep', '60'], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)\n"
        "threading.Thread(target=child.stdout.read, daemon=True).start()\ntime.sleep(0.2)\nprint(child.pid)"
    )
    command = [sys.executable, "-c", US, "train.py"]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True, timeout=40)
    os.kill(int(ended.stdout), signal.SIGKILL)


@pytest.mark.parametrize("by_us", [True, False])
def test_what_was_written_is_in_the_file_also_where_it_is_never_closed(folder: Path, *, by_us: bool) -> None:
    (folder / "train.py").write_text(
        "import builtins, gzip\n"
        "builtins.log = open('log', 'w'); log.write('the last line')\n"
        "archive = gzip.open('log.gz', 'wt'); archive.write('the last line')\n"
    )
    assert run(["train.py"], folder, by_us=by_us) == (0, "", "")
    assert (folder / "log").read_text() == "the last line"
    assert gzip.decompress((folder / "log.gz").read_bytes()) == b"the last line"


@pytest.mark.parametrize("by_us", [True, False])
def test_an_archive_that_is_never_closed_is_whole(folder: Path, *, by_us: bool) -> None:
    (folder / "train.py").write_text(
        "import zipfile\narchive = zipfile.ZipFile('out.zip', 'w'); archive.writestr('loss', '0.1')\n"
    )
    assert run(["train.py"], folder, by_us=by_us) == (0, "", "")
    assert zipfile.ZipFile(folder / "out.zip").read("loss") == b"0.1"


@pytest.mark.more
@pytest.mark.torch
def test_torchs_threads_that_drop_tensors_late_do_not_abort_a_program_that_ended_well(folder: Path) -> None:
    """The interpreter aborts about two of three of these (pytorch issue 190489)."""
    (folder / "train.py").write_text(LATE)
    assert [run(["train.py"], folder, by_us=True)[:2] for _ in range(4)] == [(0, "done\n")] * 4


@pytest.mark.parametrize(
    "program",
    [
        "import sys; print(__name__, __package__, __file__, __spec__.name, sys.argv, sys.path[0])",
        "import pickle, threading, time\nclass A: pass\n"
        "threading.Thread(target=lambda: (time.sleep(0.2), print(pickle.dumps(A())))).start()",
    ],
    ids=["who am I", "a thread that pickles late"],
)
def test_a_module_behaves_as_under_the_interpreter(program: str, folder: Path) -> None:
    (folder / "code" / "__init__.py").write_text("")
    (folder / "code" / "train.py").write_text(program)
    words = ["-m", "code.train", "x"]
    assert run(words, folder, by_us=True) == run(words, folder, by_us=False)


def test_a_module_that_is_not_there_is_told_in_the_interpreters_words(folder: Path) -> None:
    assert run(["-m", "trainn"], folder, by_us=True) == run(["-m", "trainn"], folder, by_us=False)


def test_a_file_that_is_not_there_is_told_in_the_interpreters_words(folder: Path) -> None:
    assert run(["code/no.py"], folder, by_us=True) == run(["code/no.py"], folder, by_us=False)


@pytest.mark.parametrize(
    ("argv", "program"),
    [
        (["python", "train.py", "--lr", "1"], Program("train.py", None, ("--lr", "1"))),
        (["python", "-u", "train.py"], Program("train.py", None, ())),
        (["python", "-u", "-m", "pkg.train", "-m"], Program(None, "pkg.train", ("-m",))),
        (["python", "-c", "print()"], None),
        (["python", "-O", "train.py"], None),
        (["python", "-"], None),
        (["python"], None),
        (["python", "folder"], None),
    ],
)
def test_only_what_is_understood_is_taken(argv: list[str], program: Program | None) -> None:
    assert parse(argv) == program


def test_only_our_own_interpreter_is_stood_for(tmp_path: Path) -> None:
    here = str(Path(sys.executable).parent)
    assert can_run([sys.executable, "train.py"], None)
    assert can_run(["python", "train.py"], here)
    assert not can_run(["bash", "train.py"], None)
    assert not can_run(["python", "train.py"], str(tmp_path)), "there is none on this PATH"
    (tmp_path / "python").symlink_to(sys.executable)
    assert not can_run(["python", "train.py"], str(tmp_path)), "another environment's, whatever it links to"
    assert not can_run([], None)
