"""Runs a user's Python script or module in a forked process, as `python train.py` or `python -m train` would.

The fork server uses this in place of `disttrain_runtime.worker` for jobs with a `command`. `python_command` decides
which commands qualify.
"""

from __future__ import annotations

import atexit
import builtins
import gc
import importlib
import io
import os
import runpy
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

from disttrain_contract import env
from disttrain_runtime import instrumentation
from disttrain_runtime.agent.forkserver.import_scan import Import, scan_program
from disttrain_runtime.agent.forkserver.preload import (
    Preloaded,
    UnsafeImportError,
    adopt_in_rank,
    restart_rank,
    restart_server,
    run_steps,
    watch_imports,
)
from disttrain_runtime.agent.launching.launch import build_rank_command
from disttrain_runtime.agent.launching.python_command import PythonCommand, parse_python_command
from disttrain_runtime.bundle.bytecode import compile_in_background
from disttrain_runtime.instrumentation import loop_search
from disttrain_runtime.rank.features import guard
from disttrain_runtime.rank.heartbeat import enable_stack_dumps
from disttrain_runtime.system.patching import Feature

_ARCHIVES = (("zipfile", "ZipFile"), ("h5py", "File"), ("shelve", "Shelf"))
"""Classes that are not streams, but write their last data when they are closed or finalized."""


_preloaded = Preloaded()


def preload(required: Sequence[str]) -> None:
    """Import the packages of the job's script and the `required` modules. This runs in the fork server."""
    global _preloaded
    environment = dict(os.environ)
    run = env.run_from_json(os.environ.get(env.RUN, "{}"))
    program = parse_python_command(build_rank_command(run))
    sys.path[0] = os.devnull  # The working directory may hold the user's modules.
    steps = []
    if loop_search.is_searching():  # An installed package may have the training loop.
        loop_search.install()
    if program is not None:
        sys.argv = [program.file or program.module or "-c", *program.arguments]
        with guard(Feature.PRELOADING, "of the script's imports"):
            steps = scan_program(program, sys.path[1:])
    expected = {*required, *(step.package for step in steps if isinstance(step, Import))}
    compile_in_background(instrumentation.list_modules(lambda trigger: trigger.partition(".")[0] in expected))
    try:
        _preloaded = run_steps(steps, required)
    except UnsafeImportError as error:
        restart_server(environment, error)
    for name in instrumentation.list_modules():
        with suppress(Exception):  # Each rank tries again, and reports the error.
            importlib.import_module(name)
    with suppress(ValueError):  # A package may have put an entry in front of the one that each rank replaces.
        sys.path.insert(0, sys.path.pop(sys.path.index(os.devnull)))


def main(argv: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run the command as `__main__` and return its exit code. An exception is printed as the interpreter prints it."""
    program = parse_python_command(argv)
    assert program is not None, "the agent forks only commands that can be parsed"
    enable_stack_dumps(environment)
    restart = partial(restart_rank, argv, dict(environment), Path.cwd())
    adopt_in_rank(_preloaded)
    instrumentation.install(command=argv)
    watch_imports(_preloaded, restart)
    try:
        _run_as_main(program)
    except SystemExit as error:
        return _get_exit_code(error)
    except BaseException as error:
        _strip_runner_frames(error)
        sys.last_value = error
        sys.excepthook(type(error), error, error.__traceback__)
        return 130 if isinstance(error, KeyboardInterrupt) else 1
    return 0


def leave(code: int) -> None:
    """Exit like a Python program: join the threads, run the exit handlers and flush the open files.

    The interpreter is not finalized. If torch's threads release the tensors of the last collective during finalization,
    they take the GIL and abort the process (pytorch/pytorch#190489). That affected about one in ten successful DDP
    programs on gloo. The program's variables are not destroyed either, because the destructor of a process group may
    wait for a peer that is gone.
    """
    # multiprocessing ends its children with the same two calls.
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    for archive in _find_open_archives():  # Archives write to streams, so close them first.
        with suppress(Exception):
            archive.close()
    for stream in sorted(_find_open_streams(), key=_close_order):
        with suppress(Exception):
            stream.close()
    for standard in (sys.stdout, sys.stderr):
        with suppress(Exception):
            standard.flush()
    os._exit(code)


def _find_open_archives() -> list[Any]:
    """Return the archives that are open for writing. Only modules that are already imported are considered."""
    classes = (getattr(sys.modules.get(module), name, None) for module, name in _ARCHIVES)
    kinds = tuple(kind for kind in classes if isinstance(kind, type))  # A blocked import is None in sys.modules.
    result = []
    for candidate in gc.get_objects():
        if issubclass(type(candidate), kinds):
            with suppress(Exception):  # A closed h5py file has no mode.
                if getattr(candidate, "mode", None) != "r":
                    result.append(candidate)
    return result


def _find_open_streams() -> Iterator[io.IOBase]:
    """Yield the writable streams that were never closed, except for all layers of the standard streams."""
    for result in gc.get_objects():
        if issubclass(type(result), io.IOBase):  # isinstance would consult proxies, which may run arbitrary code.
            with suppress(Exception):  # A user-defined stream may raise anything.
                # Closing a reader may block forever, and a reader has no data to lose.
                if not result.closed and result.writable() and _get_fileno(result) > 2:
                    yield result


def _get_fileno(stream: io.IOBase) -> int:
    try:
        return stream.fileno()
    except OSError:
        return sys.maxsize


def _close_order(stream: io.IOBase) -> int:
    """Return a sort key that closes a wrapper before the stream that it writes to: text, compression, then files."""
    if isinstance(stream, io.TextIOBase):
        return 0
    return 2 if isinstance(stream, io.BufferedWriter | io.BufferedRandom | io.RawIOBase) else 1


def _run_as_main(program: PythonCommand) -> None:
    main_module = ModuleType("__main__")
    main_module.__builtins__ = builtins  # type: ignore[attr-defined]
    sys.modules["__main__"] = main_module  # Never restored: threads may still pickle after the main code ends.
    if program.code is not None:
        sys.path[0] = ""
        sys.argv = ["-c", *program.arguments]
        exec(compile(program.code, "<string>", "exec", dont_inherit=True), main_module.__dict__)  # noqa: S102
        return
    if program.module is not None:
        sys.path[0] = str(Path.cwd())
        sys.argv = [program.module, *program.arguments]
        runpy._run_module_as_main(program.module)  # type: ignore[attr-defined]  # `python -m` calls this.
        return
    assert program.file is not None
    path = Path(program.file)
    sys.path[0] = str(path.resolve().parent)
    sys.argv = [program.file, *program.arguments]
    main_module.__file__ = str(path.absolute())
    try:
        source = path.read_bytes()
    except OSError as error:  # Print the interpreter's message, by which the agent recognizes a missing file.
        sys.stderr.write(
            f"{sys.executable}: can't open file '{path.absolute()}': [Errno {error.errno}] {error.strerror}\n"
        )
        raise SystemExit(2) from None
    # Do not pass on this module's `from __future__` import.
    rewritten = loop_search.compile_script(source, str(path.absolute()))
    code = rewritten or compile(source, path.absolute(), "exec", dont_inherit=True)
    exec(code, main_module.__dict__)  # noqa: S102 - running the user's script is this module's purpose


def _get_exit_code(error: SystemExit) -> int:
    if error.code is None:
        return 0
    if isinstance(error.code, int):
        return error.code & 0xFF
    sys.stderr.write(f"{error.code}\n")
    return 1


def _strip_runner_frames(error: BaseException) -> None:
    """Remove the frames of this module and of runpy from the start of the traceback."""
    runner_files = {__file__, runpy.__file__}
    frame: TracebackType | None = error.__traceback__
    while frame is not None and (frame.tb_frame.f_code.co_filename in runner_files or _is_frozen(frame)):
        frame = frame.tb_next
    error.with_traceback(frame)


def _is_frozen(frame: TracebackType) -> bool:
    return frame.tb_frame.f_code.co_filename.startswith("<frozen")
