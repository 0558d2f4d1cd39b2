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
import sys
import threading
from contextlib import ExitStack
from functools import partial
from typing import Any

from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.script_calls import is_script_call
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_RECEIVE = Patch(
    "{socket:socket.recv, socket:socket.recv_into, socket:SocketIO.readinto, queue:Queue.get, "
    "multiprocessing.connection:Connection.recv, multiprocessing.connection:Connection.recv_bytes}",
    feature=Feature.RECOVERY,
    scope=Scope.PARENT,
)
_SOURCES = (
    ("a socket", socket.socket, ("recv", "recv_into")),
    ("a socket", socket.SocketIO, ("readinto",)),
    ("a queue", queue.Queue, ("get",)),
    ("another process", multiprocessing.connection.Connection, ("recv", "recv_bytes")),
)


class OutsideInput:
    """Watches the training thread from the first call of `describe` until `close`."""

    def __init__(self) -> None:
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
        is_training_thread = threading.current_thread() is threading.main_thread()
        if is_training_thread and is_script_call(sys._getframe(), wrappers=__name__):
            self._source, self._has_received = source, True
            self.close()
        return original(*args, **kwargs)
