"""Moves a loader that is no `DataLoader` to its position by its `state_dict`, for `BatchSources`.

```python
def read_batches(stream):
    for batch in stream:  # The stream has `state_dict` and `load_state_dict`.
        yield batch

batches = read_batches(stream)
for step in range(1000):
    train_step(next(batches))
```

Such a stream keeps one iterator, and the program reads it through a generator that, for example, measures the time.
If that generator has no position of its own, a new one simply continues wherever the stream is. Any other is run again.
"""

from __future__ import annotations

import ast
import functools
import inspect
import textwrap
from types import GeneratorType
from typing import Any

from disttrain_runtime.errors import PositionError
from disttrain_runtime.integrations.loops import expressions
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.data.states import decode_state, encode_state, has_state
from disttrain_runtime.training_calls.frames import read_frame

_CONTROL_FLOW = (ast.If, ast.Match, ast.For, ast.While, ast.Break, ast.Continue, ast.Yield, ast.YieldFrom)


def capture_stream(iterator: object) -> bytes:
    """Return the state of the stream behind a generator, or empty bytes if that is not its whole position."""
    stream = _find_stream(iterator)
    return b"" if stream is None else encode_state(stream.state_dict)


def has_stream(iterator: object) -> bool:
    """Return whether the state of a stream is the whole position of an iterator."""
    return _find_stream(iterator) is not None


def load_stream(name: str, iterator: Any, state: bytes, checks: RecoveryChecks) -> bool:
    """Load the result of `capture_stream` if possible, and return whether that was done.

    Raises:
        PositionError: The stream refuses the state.
    """
    stream = _find_stream(iterator) if state else None
    # A generator that has started would keep an iterator that `load_state_dict` replaces.
    if stream is None or inspect.getgeneratorstate(iterator) != inspect.GEN_CREATED:
        return False
    try:
        stream.load_state_dict(decode_state(state))
    except Exception as error:
        raise PositionError(f"the loader behind {name} cannot load its own state_dict() ({error!r})") from error
    if encode_state(stream.state_dict) == state:
        checks.add_passed(Check.DATA_POSITION)
    else:
        checks.add_unchecked(f"the position of {name} (its loader has another state_dict() than it has loaded)")
    return True


def _find_stream(iterator: object) -> Any:
    if type(iterator) is not GeneratorType or (frame := iterator.gi_frame) is None:
        return None
    if not (source := _find_source(frame.f_code)):
        return None
    try:
        stream: Any = expressions.evaluate(source, frame.f_globals | read_frame(frame, [source.partition(".")[0]]))
        return stream if has_state(stream) and _keeps_iterator(type(stream).__iter__) else None
    except Exception:  # The source may be any expression, and the script's objects may fail in any way.
        return None


@functools.cache
def _keeps_iterator(method: Any) -> bool:
    """Return whether an `__iter__` only returns an attribute, so that it cannot rewind a loaded position."""
    match _parse_body(method):
        case [ast.Return(ast.Attribute(ast.Name()))]:
            return True
        case _:
            return False


@functools.cache
def _find_source(code: Any) -> str:
    """Return the expression whose items a generator yields, all of them and untouched, or an empty string."""
    match _parse_body(code):
        case [ast.For(ast.Name(item), source, body, [])]:
            uses = {item: 1}
        case [
            ast.Assign([ast.Name(iterator)], ast.Call(ast.Name("iter"), [source])),
            ast.While(ast.Constant(True), body),
        ]:
            assignments = (node for part in body for node in ast.walk(part) if isinstance(node, ast.Assign))
            targets = (node.targets[0] for node in assignments if ast.unparse(node.value) == f"next({iterator})")
            item = next(map(ast.unparse, targets), "")
            uses = {item: 2, iterator: 1}
        case _:
            return ""
    # Code after the `yield` would still have to run for the last item.
    if ast.unparse(body[-1]) != f"yield {item}":
        return ""
    nodes = [node for part in body for node in ast.walk(part)]
    names = [node.id for node in nodes if isinstance(node, ast.Name)]
    is_straight = sum(isinstance(node, _CONTROL_FLOW) for node in nodes) == 1
    return ast.unparse(source) if is_straight and all(names.count(name) == n for name, n in uses.items()) else ""


def _parse_body(function: Any) -> list[ast.stmt]:
    """Return a function's statements without its docstring."""
    try:
        root = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    except (OSError, TypeError, SyntaxError):
        return []
    return root.body[ast.get_docstring(root) is not None :] if isinstance(root, ast.FunctionDef) else []
