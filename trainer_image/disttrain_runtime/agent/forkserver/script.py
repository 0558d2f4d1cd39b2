"""A user's own program, run in a process that has torch imported already: what `python train.py` would do, only sooner.

Used by the warm parent in place of `disttrain_runtime.worker`. It knows two ways to start Python, a file and a module,
and only with options that make no difference once the interpreter runs. Everything else is executed as it stands.
"""

from __future__ import annotations

import atexit
import builtins
import gc
import io
import os
import runpy
import shutil
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

from disttrain_runtime.recovery.heartbeat import write_stacks

HARMLESS = frozenset({"-u"})
"""Unbuffered output: ranks have it anyway."""
_ARCHIVES = (("zipfile", "ZipFile"), ("h5py", "File"), ("shelve", "Shelf"))
"""No streams, but they write their last part when they are closed, or when the interpreter takes them apart."""


@dataclass(frozen=True, slots=True)
class Program:
    """What follows the interpreter on a command line."""

    file: str | None
    module: str | None
    arguments: tuple[str, ...]


def parse(argv: Sequence[str]) -> Program | None:
    """`python [-u] file.py …` or `python [-u] -m package.module …`. None: something else."""
    words = list(argv[1:])
    while words and words[0] in HARMLESS:
        words.pop(0)
    if len(words) >= 2 and words[0] == "-m":
        return Program(None, words[1], tuple(words[2:]))
    if words and not words[0].startswith("-") and words[0].endswith(".py"):
        return Program(words[0], None, tuple(words[1:]))
    return None


def can_run(argv: Sequence[str], path: str | None) -> bool:
    """Whether this command starts the very interpreter that runs us. `path` is the PATH it is looked for in."""
    found = shutil.which(argv[0], path=path) if argv else None
    # Compared as they are called, not where links lead: a virtual environment is a link to another's interpreter.
    return found is not None and parse(argv) is not None and _same(found, sys.executable)


def main(argv: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run it as `__main__`. Its exit code; a traceback is printed as the interpreter prints it."""
    program = parse(argv)
    assert program is not None, "checked before it was asked for"
    write_stacks(environment)
    if (numpy := sys.modules.get("numpy.random")) is not None:
        numpy.seed()  # or all ranks that were forked would draw alike
    try:
        _run(program)
    except SystemExit as error:
        return _code(error)
    except BaseException as error:
        _forget_ourselves(error)
        sys.excepthook(type(error), error, error.__traceback__)
        return 130 if isinstance(error, KeyboardInterrupt) else 1
    return 0


def leave(code: int) -> None:
    """As every Python program ends: threads are waited for, exit handlers run, open files are written out.

    But the interpreter is not taken apart. torch's threads drop the tensors of the last exchange while it is, take its
    lock for that and abort the process (pytorch issue 190489): of DDP programs on gloo that had ended well, about one in ten.
    Nor are the program's variables dropped one by one: the end of a group among them may wait for a peer that is gone.
    """
    threading._shutdown()  # type: ignore[attr-defined]  # these two are how multiprocessing ends its children
    atexit._run_exitfuncs()
    for archive in _open_archives():  # into streams, so before them
        with suppress(Exception):
            archive.close()
    for stream in sorted(_open_streams(), key=_inwards):
        with suppress(Exception):
            stream.close()
    for standard in (sys.stdout, sys.stderr):
        with suppress(Exception):
            standard.flush()
    os._exit(code)


def _open_archives() -> list[Any]:
    """Those that are written to. Nobody has one of a module that was never imported."""
    named = (getattr(sys.modules.get(module), name, None) for module, name in _ARCHIVES)
    kinds = tuple(kind for kind in named if isinstance(kind, type))  # who blocks an import puts None there
    found = []
    for thing in gc.get_objects():
        if issubclass(type(thing), kinds):
            with suppress(Exception):  # h5py's has no mode any more when it is closed
                if getattr(thing, "mode", None) != "r":
                    found.append(thing)
    return found


def _open_streams() -> Iterator[io.IOBase]:
    """Whose `close` was forgotten. Not the standard ones, of which each is a stack of three."""
    for found in gc.get_objects():
        if issubclass(type(found), io.IOBase):  # isinstance would ask proxies, which may run anything
            with suppress(Exception):  # a stream of the user's own
                if (
                    not found.closed and found.writable() and _number(found) > 2
                ):  # a reader may wait for ever, and has nothing to lose
                    yield found


def _number(stream: io.IOBase) -> int:
    try:
        return stream.fileno()
    except OSError:
        return sys.maxsize


def _inwards(stream: io.IOBase) -> int:
    """What writes through another one is closed before it: text, archives, buffers and files."""
    if isinstance(stream, io.TextIOBase):
        return 0
    return 2 if isinstance(stream, io.BufferedWriter | io.BufferedRandom | io.RawIOBase) else 1


def _run(program: Program) -> None:
    main_module = ModuleType("__main__")
    main_module.__builtins__ = builtins  # type: ignore[attr-defined]
    sys.modules["__main__"] = main_module  # it stays: threads that outlive the program's last line may still pickle
    if program.module is not None:
        sys.path[0] = str(Path.cwd())
        sys.argv = [program.module, *program.arguments]
        runpy._run_module_as_main(program.module)  # type: ignore[attr-defined]  # what `-m` calls
        return
    assert program.file is not None
    path = Path(program.file)
    sys.path[0] = str(path.resolve().parent)
    sys.argv = [program.file, *program.arguments]
    main_module.__file__ = str(path.absolute())
    try:
        source = path.read_bytes()
    except OSError as error:  # the interpreter's own words, which tell a missing file from a failing program
        sys.stderr.write(
            f"{sys.executable}: can't open file '{path.absolute()}': [Errno {error.errno}] {error.strerror}\n"
        )
        raise SystemExit(2) from None
    code = compile(source, path.absolute(), "exec", dont_inherit=True)  # our `from __future__` is not the user's
    exec(code, main_module.__dict__)  # noqa: S102 - it is what we are for


def _code(error: SystemExit) -> int:
    if error.code is None:
        return 0
    if isinstance(error.code, int):
        return error.code & 0xFF
    sys.stderr.write(f"{error.code}\n")
    return 1


def _forget_ourselves(error: BaseException) -> None:
    """Our own frames are not the user's business."""
    ours = {__file__, runpy.__file__}
    frame: TracebackType | None = error.__traceback__
    while frame is not None and (frame.tb_frame.f_code.co_filename in ours or _frozen(frame)):
        frame = frame.tb_next
    error.__traceback__ = frame


def _frozen(frame: TracebackType) -> bool:
    return frame.tb_frame.f_code.co_filename.startswith("<frozen")


def _same(one: str, other: str) -> bool:
    here, there = Path(one), Path(other)
    return here.parent.samefile(there.parent) and here.samefile(there)
