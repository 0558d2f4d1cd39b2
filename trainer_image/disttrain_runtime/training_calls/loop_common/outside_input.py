"""`OutsideInput`: notices that a loop without a data loader takes input that a restart could not get again.

```python
for step in range(1000):  # The counter is the position only if the batch is computed or read from a file.
    train_step(decode(connection.recv(4096)))
```
"""

from __future__ import annotations

import multiprocessing.connection
import queue
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import PurePath
from types import FrameType
from typing import Any

from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.script_calls import is_script_call
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_RECEIVE = Patch(
    "{socket:socket.recv, socket:socket.recv_into, socket:SocketIO.readinto, queue:Queue.get, "
    "multiprocessing.connection:Connection.recv, multiprocessing.connection:Connection.recv_bytes, "
    "subprocess:Popen.communicate}",
    feature=Feature.RECOVERY,
    scope=Scope.PARENT,
)
_SOURCES = (
    ("a socket", socket.socket, ("recv", "recv_into")),
    ("a socket", socket.SocketIO, ("readinto",)),
    ("a queue", queue.Queue, ("get",)),
    ("another process", multiprocessing.connection.Connection, ("recv", "recv_bytes")),
)
_STATUS_COMMANDS = frozenset(
    {"nvidia-smi", "rocm-smi", "amd-smi", "xpu-smi", "gpustat", "free", "df", "du", "ps", "top", "uptime", "date"}
)
"""A script may log the output of these in each step, and reading it uses nothing up."""


class OutsideInput:
    """Watches the training thread from the first call of `describe` until `close`, given a reader of the step."""

    def __init__(self, read_step: Callable[[], int]) -> None:
        self._read_step = read_step
        self._command_step: int | None = None
        """The last step in which the script has read the output of a command."""
        self._patches: ExitStack | None = None
        self._source = ""
        self._has_received = False
        self._consumed_files: set[str] = set()

    def describe(self) -> str:
        """Return a clause that names the input of the steps so far, or an empty string."""
        if self._patches is None:
            self._patches = ExitStack()
            for source, owner, names in _SOURCES:
                handlers = dict.fromkeys(names, partial(self._receive, source))
                self._patches.enter_context(_RECEIVE.apply_each(handlers, owner=owner))
            self._patches.enter_context(_RECEIVE.apply_each({"communicate": self._run_command}, owner=subprocess.Popen))
        if path := script_files.current.consumed_file:
            self._source = self._source or f"files that it removes, such as {path}"
        return self._source and f"its loop has no DataLoader and takes input from {self._source}"

    def has_consumed(self) -> bool:
        """Return whether the steps so far have used up their input. A single file may be a request, such as to save."""
        self.describe()
        if (path := script_files.current.consumed_file) and len(self._consumed_files) <= 1:
            self._consumed_files.add(path)
        return self._has_received or len(self._consumed_files) > 1

    def close(self) -> None:
        """Stop watching."""
        if self._patches is not None:
            self._patches.close()

    def _receive(self, source: str, original: Handler, /, *args: Any, **kwargs: Any) -> Any:
        if _is_training_call(sys._getframe()):
            self._record(source)
        return original(*args, **kwargs)

    def _run_command(self, original: Handler, /, *args: Any, **kwargs: Any) -> Any:
        """Take the output of commands for input if consecutive steps read it. An occasional one only reports."""
        output, errors = original(*args, **kwargs)
        if output and not _shows_status(args[0]) and _is_training_call(sys._getframe()):
            previous, self._command_step = self._command_step, self._read_step()
            if previous == self._command_step - 1:
                self._record("a command")
        return output, errors

    def _record(self, source: str) -> None:
        self._source, self._has_received = source, True
        self.close()


def _shows_status(process: subprocess.Popen[Any]) -> bool:
    program: object = process.args
    if isinstance(program, list | tuple):
        program = program[0]
    return PurePath(str(program).strip().partition(" ")[0]).name in _STATUS_COMMANDS


def _is_training_call(frame: FrameType) -> bool:
    return threading.current_thread() is threading.main_thread() and is_script_call(frame, wrappers=__name__)
