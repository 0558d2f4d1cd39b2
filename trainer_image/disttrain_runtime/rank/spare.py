"""Lets a spare run a user's script ahead of need, without repeating what the running rank does to the outside world.

The spare has the rank and the arguments of a running rank. It executes the script for as long as that only computes and
reads files, and then waits until the agent promotes it. It stops before it changes a file, opens a connection, starts a
process, uses named shared memory, initializes CUDA or looks for the rendezvous. After the promotion it carries on from
exactly that point, so it behaves like a replacement that was started earlier.

Most of these actions are seen through the interpreter's audit events (PEP 578). Native code raises none, so the common
native writers are wrapped. See docs/design/0039-script-spares.md.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from disttrain_contract import env
from disttrain_contract.exits import ExitCode
from disttrain_contract.paths import PACKAGES
from disttrain_runtime.rank import audit
from disttrain_runtime.rank.control import receive_environment
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.system.process import process_name, set_process_name
from disttrain_runtime.torch_compat.lazy import OPEN_SAVE_FILE, call_on_cuda_init

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND
_FILE_EVENTS = {
    "os.chmod": 1, "os.chown": 1, "os.link": 2, "os.mkdir": 1, "os.remove": 1, "os.removexattr": 1, "os.rename": 2,
    "os.rmdir": 1, "os.setxattr": 1, "os.symlink": 2, "os.truncate": 1, "os.utime": 1, "shutil.rmtree": 1,
}  # fmt: skip
"""The audit events that change files, with the number of leading arguments that are paths."""
_EXTERNAL_EVENTS = frozenset({
    "fcntl.flock", "fcntl.lockf", "os.exec", "os.fork", "os.forkpty", "os.kill", "os.killpg", "os.posix_spawn",
    "os.system", "socket.connect", "socket.sendmsg", "socket.sendto", "sqlite3.connect", "subprocess.Popen",
})  # fmt: skip
NATIVE_WRITERS = (
    ("torch.serialization", OPEN_SAVE_FILE, "torch.save"),
    ("safetensors.torch", "serialize_file", "safetensors.torch.save_file"),
    ("safetensors.numpy", "serialize_file", "safetensors.numpy.save_file"),
    ("h5py._hl.files", "make_fid", "h5py.File"),
)
_NATIVE_FUNCTIONS = (
    *NATIVE_WRITERS,
    ("torch.distributed.distributed_c10d", "rendezvous", "init_process_group"),
    ("multiprocessing.util", "spawnv_passfds", "multiprocessing"),
    ("_posixshmem", "shm_open", "opening shared memory"),
    ("_posixshmem", "shm_unlink", "removing shared memory"),
)
"""The module and the name of each function whose side effect raises no audit event, and what the user has called."""
_RENDEZVOUS_VARIABLES = frozenset({"MASTER_ADDR", "MASTER_PORT"})
_BULK_READERS = frozenset({"__iter__", "copy", "popitem"})

_is_waiting = False
_lock = threading.RLock()
_initial: dict[str, str] = {}
_replaced: dict[tuple[str, str], str] = {}
"""The new value for each name and value that the promotion has made obsolete."""
_promotion_callbacks: list[Callable[[], object]] = []


def install() -> None:
    """Make this process wait before its first side effect, if it is a spare. Call this before the script runs."""
    global _is_waiting
    if os.environ.pop(env.SPARE, None) is None:  # Removing it later could break a loop over the variables.
        return
    # The first call writes a test file.
    temporary_root = Path(tempfile.gettempdir())
    private = list[Path]()
    # Without a volume, the pod gets the current files only when the ranks restart.
    job_dir = _resolve(os.environ[env.JOB_DIR]) if env.has_private_job_dir(os.environ) else None

    def handle_event(event: str, arguments: tuple[Any, ...]) -> None:
        if not _is_waiting:
            return
        if event == "tempfile.mkdtemp" and (path := _resolve(arguments[0])).parent == temporary_root.resolve():
            private.append(path)  # Libraries probe the file system in such a directory when they are imported.
        elif has_side_effect(event, arguments, private) or (event == "open" and _is_data(arguments[0], job_dir)):
            wait_for_promotion(f"{event} {_describe(event, arguments)}".strip())

    class Environment(type(os.environ)):  # type: ignore[misc]
        def __getitem__(self, name: str) -> Any:
            # A script that lists, copies or clears all variables is not looking for the rendezvous.
            if name in _RENDEZVOUS_VARIABLES and sys._getframe(1).f_code.co_name not in _BULK_READERS:
                wait_for_promotion(f"reading {name}")
            return super().__getitem__(name)

        def __setitem__(self, name: str, value: str) -> None:
            # The script may put back a copy of the environment from before the promotion.
            super().__setitem__(name, _replaced.get((name, value), value))

    for module, name, action in _NATIVE_FUNCTIONS:
        when_imported(module, functools.partial(_wrap_function, name=name, action=action))
    when_imported("_multiprocessing", _wrap_semaphore)
    # torch runs this callback before it creates a context, which would take memory on the GPU of the running rank.
    when_imported("torch", lambda torch: call_on_cuda_init(torch, lambda: wait_for_promotion("initializing CUDA")))
    _initial.update(os.environ)
    os.environ.__class__ = Environment
    _is_waiting = True
    audit.add_handler({"open", "socket.bind", "tempfile.mkdtemp", *_FILE_EVENTS, *_EXTERNAL_EVENTS}, handle_event)


class SharedMemoryRefused(BaseException):
    """A task's spare has tried to open named shared memory. The task's own handlers must not catch this."""


@contextmanager
def refuse_shared_memory() -> Iterator[None]:
    """Raise `SharedMemoryRefused` if this process opens named shared memory in the block. For a task's spare.

    The name may be that of a running rank's segment, which the spare's resource tracker would unlink.
    """
    module: Any = importlib.import_module("_posixshmem")
    original, pid = module.shm_open, os.getpid()

    def refuse(name: str, *args: Any, **kwargs: Any) -> Any:
        if os.getpid() == pid and module.shm_open is refuse:  # A forked child or a reference may outlive the block.
            raise SharedMemoryRefused(name)
        return original(name, *args, **kwargs)

    module.shm_open = refuse
    try:
        yield
    finally:
        module.shm_open = original


def is_waiting() -> bool:
    """Return whether this process is a spare that has not been promoted."""
    return _is_waiting


def call_when_promoted(callback: Callable[[], object]) -> None:
    """Call `callback` when this spare becomes a rank, or at once in any other process."""
    if _is_waiting or env.SPARE in os.environ:
        _promotion_callbacks.append(callback)
    else:
        callback()


def has_side_effect(event: str, arguments: tuple[Any, ...], private_directories: Collection[Path] = ()) -> bool:
    """Return whether the action of an audit event could be noticed outside this process."""
    if event == "socket.bind":
        return not (isinstance(arguments[1], tuple) and arguments[1][1] == 0)  # urllib3 tests for IPv6 with port 0.
    changed = list_changed_paths(event, arguments)
    return event in _EXTERNAL_EVENTS or any(not any(map(path.is_relative_to, private_directories)) for path in changed)


def _is_data(file: Any, job_dir: Path | None) -> bool:
    """Return whether a file is in this job directory, and is neither code nor part of an installed package."""
    if job_dir is None or isinstance(file, int) or not (path := _resolve(file)).is_relative_to(job_dir):
        return False
    return path.suffix != ".py" and "__pycache__" not in path.parts and not path.is_relative_to(job_dir / PACKAGES)


def list_changed_paths(event: str, arguments: tuple[Any, ...]) -> list[Path]:
    """Return the absolute paths that the action of an audit event changes, except for bytecode files."""
    if event == "open":
        paths = arguments[:1] if arguments[2] & _WRITE_FLAGS and not isinstance(arguments[0], int) else ()
    elif event in _FILE_EVENTS:
        paths = arguments[: _FILE_EVENTS[event]]
    else:
        return []
    directory = arguments[1] if event in ("os.remove", "os.rmdir") else -1
    return [
        path
        for path in (_resolve(path, directory) for path in paths)
        if not (path == Path(os.devnull) or "__pycache__" in path.parts or (event == "os.mkdir" and path.is_dir()))
    ]


def wait_for_promotion(action: str = "training") -> None:
    """Block until the agent has made this spare a rank, and update the environment. In any other process, return.

    Args:
        action: What the script was about to do, for the log.
    """
    global _is_waiting
    if not _is_waiting:
        return
    with _lock:
        if not _is_waiting:
            return
        if (environment := receive_environment(int(os.environ[env.REPORT_FD]))) is None:
            os._exit(ExitCode.STOPPED)  # The agent is gone. An exception would run the script's handlers.
        _replaced.update({(name, _initial[name]): value for name, value in environment.items() if name in _initial})
        os.environ.update(environment)
        _is_waiting = False
        for callback in _promotion_callbacks:
            callback()
    set_process_name(process_name(int(environment["RANK"])))
    sys.stderr.write(f"this rank was started in advance as a spare, and waited before {action}\n")


def _wrap_function(module: ModuleType, *, name: str, action: str) -> None:
    function: Callable[..., Any] | None = getattr(module, name, None)
    if function is None:
        return

    def wait_and_call(*args: Any, **kwargs: Any) -> Any:
        wait_for_promotion(action)
        return function(*args, **kwargs)

    setattr(module, name, wait_and_call)


def _wrap_semaphore(module: Any) -> None:
    """Wait before a named semaphore is created. A spare cannot start the resource tracker that would remove it."""
    original = module.SemLock

    class SemLock(original):  # type: ignore[misc,valid-type]
        _rebuild = original._rebuild

        def __new__(cls, kind: int, value: int, maxvalue: int, name: str, unlink: bool) -> Any:
            if not unlink:
                wait_for_promotion("creating a semaphore")
            return original(kind, value, maxvalue, name, unlink)

    module.SemLock = SemLock


def _resolve(path: Any, directory_fd: int = -1) -> Path:
    if isinstance(path, int):
        return Path(f"/proc/self/fd/{path}").resolve()
    joined = Path(f"/proc/self/fd/{directory_fd}" if directory_fd >= 0 else "", os.fsdecode(path))
    return joined.parent.resolve() / joined.name


def _describe(event: str, arguments: tuple[Any, ...]) -> str:
    """Return the path, the program or the address that an audit event is about."""
    subject = arguments[1:2] if event.startswith("socket.") else arguments[:1]
    return str(subject[0]) if subject else ""
