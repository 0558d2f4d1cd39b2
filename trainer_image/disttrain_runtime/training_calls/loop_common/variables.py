"""`FrameVariables`: gives the tracker the variables of the open loops' frames, and writes them back after a load.

```python
def train_epoch(loader):
    total = 0.0
    for batch in loader:
        total += train_step(batch)  # This local variable is saved as "train_epoch.total".
    return total
```
"""

from __future__ import annotations

import ast
import functools
import linecache
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import FrameType, ModuleType, SimpleNamespace
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from disttrain_runtime.recovery.state.exempt import is_client, is_exempt
from disttrain_runtime.recovery.tracking import holders, positions
from disttrain_runtime.recovery.tracking.functions import holds_handles
from disttrain_runtime.recovery.tracking.kinds import Kind, classify, is_script_module
from disttrain_runtime.training_calls.frames import read_frame, write_frame
from disttrain_runtime.training_calls.loop_common.liveness import Names, find_live_variables, find_overwritten_variables

POSITION = ":position"
"""Follows the name of a variable with a file or a simple iterator, in the key of its position."""


@functools.cache
def _analyze_file(path: str) -> Mapping[int, Names]:
    return find_live_variables(ast.parse("".join(linecache.getlines(path))))


@functools.cache
def _find_overwritten(path: str) -> Mapping[int, Names]:
    return find_overwritten_variables(ast.parse("".join(linecache.getlines(path))))


def list_live_names(frame: FrameType) -> Names:
    """Return the variables that a frame may still read at its current line."""
    return _analyze_file(frame.f_code.co_filename).get(frame.f_lineno, frozenset())


def list_frames(outermost: FrameType, loop_frames: Collection[FrameType]) -> list[FrameType]:
    """Return the program's frames from `outermost` down to the caller, except in libraries that have no loop."""
    files = {frame.f_code.co_filename for frame in loop_frames}
    frames = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        is_own = code.co_filename in files or is_script_module(frame.f_globals.get("__name__"))
        if frame is outermost or (is_own and not code.co_name.startswith("<")):
            frames.append(frame)
        frame = frame.f_back if frame is not outermost else None
    return frames[::-1]


class FrameVariables:
    """The variables of one training call.

    Attributes:
        namespace: The values by "function.variable", as a root for the tracker.
        iterators: The iterators in the variables that were last read, which are not in `namespace`.
        functions: The name of the function in each variable that was last read. These are not in it either.
    """

    def __init__(self, assigned: Collection[str]) -> None:
        """Prepare for a call whose outermost loop assigns to these variables. Its frame's others never change."""
        self._assigned = frozenset(assigned)
        self.namespace = SimpleNamespace()
        self.iterators: dict[str, object] = {}
        self.functions: dict[str, str] = {}
        self._lines: list[tuple[str, str, int]] = []

    def _list_values(self, frames: Sequence[FrameType]) -> Iterator[tuple[str, Any]]:
        for index, (prefix, frame) in enumerate(_name_frames(frames)):
            names = list_live_names(frame)
            # A hook is carried only with its handle, even if the script never reads that.
            for name, value in read_frame(frame, names, holds_handles).items():
                kind = classify(value)
                if _has_position(value, kind):  # A variable that the loop assigns to may hold another file by now.
                    identity, path = "", None
                    if index or name in self._assigned:
                        identity, path = positions.identify(value), positions.get_input_path(value)
                    yield prefix + name + POSITION, (identity, positions.read_progress(value), path)
                elif kind is Kind.ITERATOR:
                    self.iterators[prefix + name] = value
                elif kind is Kind.FUNCTION:
                    self.functions[prefix + name] = str(getattr(value, "__qualname__", type(value).__name__))
                elif kind is Kind.RESOURCE and _is_of_process(value) and not holds_handles(value):
                    continue  # A new process gets these by running the code before the loop.
                elif index or name in self._assigned:
                    yield prefix + name, value

    def read(self, frames: Sequence[FrameType]) -> None:
        """Put the variables that the frames may still read into `namespace`."""
        self.clear()
        vars(self.namespace).update(self._list_values(frames))
        self._lines = [(prefix, frame.f_code.co_filename, frame.f_lineno) for prefix, frame in _name_frames(frames)]

    def is_overwritten(self, key: str) -> bool:
        """Return whether the next iteration after the last `read` assigns to a variable before it reads that."""
        return any(
            key.startswith(prefix) and key.removeprefix(prefix) in _find_overwritten(path).get(line, ())
            for prefix, path, line in self._lines
        )

    def find_other_functions(self, frames: Sequence[FrameType], recorded: Mapping[str, str]) -> list[str]:
        """Return the variables whose function differs from that in an earlier value of `functions`."""
        self.functions = {}
        list(self._list_values(frames))
        return [key for key, name in recorded.items() if self.functions.get(key) != name]

    def list_removed(self, frames: Sequence[FrameType]) -> list[str]:
        """Return the loaded variables that an edit has renamed or removed."""
        known = {
            prefix + name
            for prefix, frame in _name_frames(frames)
            for code in [frame.f_code]
            for name in (*code.co_names, *code.co_varnames, *code.co_cellvars, *code.co_freevars)
        }
        return [key.removeprefix("__main__.") for key in self._read_loaded() if key not in known]

    def keep_settings(
        self, frames: Sequence[FrameType], assigned: Collection[str], wrappers: Collection[int], *, only_arguments: bool
    ) -> None:
        """Keep this run's rank, rates or DDP wrapper in the inner frames, unless a loop assigns to the variable."""
        for prefix, frame in list(_name_frames(frames))[1:]:
            code = frame.f_code
            names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount if only_arguments else None]
            for name, value in read_frame(frame, {*names} - {*assigned, *code.co_cellvars}).items():
                if classify(value) is Kind.VALUE or id(value) in wrappers:
                    vars(self.namespace).pop(prefix + name, None)

    def clear(self) -> None:
        """Drop the references to the values, so that the script can free them."""
        self.iterators, self.functions = {}, {}
        vars(self.namespace).clear()

    def write(self, frames: Sequence[FrameType]) -> None:
        """Assign the values that have been loaded into `namespace` to the variables of these frames."""
        items = self._read_loaded().items()
        for prefix, frame in _name_frames(frames):
            write_frame(frame, {key.removeprefix(prefix): value for key, value in items if key.startswith(prefix)})

    def _read_loaded(self) -> dict[str, Any]:
        return {key: value for key, value in vars(self.namespace).items() if not key.endswith(POSITION)}

    def seek(self, frames: Sequence[FrameType]) -> list[str]:
        """Move the files and simple iterators to their loaded positions, and return the ones that cannot get there."""
        lost = []
        for prefix, frame in _name_frames(frames):
            for key, saved in vars(self.namespace).items():
                if key.startswith(prefix) and key.endswith(POSITION):
                    name = key.removeprefix(prefix).removesuffix(POSITION)
                    is_moved = _move(read_frame(frame, [name]).get(name), *saved)
                    lost += [] if is_moved or self.is_overwritten(prefix + name) else [name]
        return lost


def _is_of_process(value: Any) -> bool:
    """Return whether an object is a service, a wrapper of a model, or a part of the data position."""
    if issubclass(type(value), ModuleType | nn.Module | DataLoader | IterableDataset):
        return True
    return not holders.holds_data(value) and (holders.is_queue(value) or is_exempt(type(value)) or is_client(value))


def _has_position(value: Any, kind: Kind) -> bool:
    if kind is Kind.ITERATOR:
        return type(positions.read_progress(value)) is int
    return kind is Kind.RESOURCE and positions.is_input_file(value)


def _move(value: Any, identity: str, progress: object, path: str | None = None) -> bool:
    """Move a file or an iterator to a saved position, and return whether it got there. 0.6.0 has saved no path."""
    if identity and not positions.is_counterpart(value, identity, path):
        return False
    try:
        positions.write_progress(value, progress)
    except ValueError:
        return False
    return True


def read_scalars(frame: FrameType) -> dict[str, Any]:
    """Return the numbers in the variables that a frame may still read."""
    return {n: v for n, v in read_frame(frame, list_live_names(frame)).items() if type(v) in (bool, int, float)}


def _name_frames(frames: Sequence[FrameType]) -> Iterator[tuple[str, FrameType]]:
    names = [frame.f_code.co_name.replace("<module>", "__main__") for frame in frames]
    for index, (name, frame) in enumerate(zip(names, frames, strict=True)):
        yield name + "'" * names[:index].count(name) + ".", frame
