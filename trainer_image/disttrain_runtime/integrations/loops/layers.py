"""Inspects the program's code between a loop and its data, such as a generator that logs the mean loss.

```python
def log_every(loader, meter):
    for batch in loader:
        yield batch
        print(meter.total / meter.count)  # This fails unless the loop's body has filled the meter.

for batch in log_every(loader, meter):
    meter.add(train_step(batch))
```

Each generator or iterator object on that way is a layer. A seek runs the layers without the loop's body. They must find
the body's results, in the very objects that they were given. The values that a layer changes by itself must instead
begin where they began the first time, because the seek changes them again.
"""

from __future__ import annotations

import ast
import functools
import gc
import inspect
import textwrap
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from types import CodeType, FrameType, GeneratorType
from typing import Any

from disttrain_runtime.integrations.loops import expressions
from disttrain_runtime.recovery.tracking.classes import get_package, read_attributes
from disttrain_runtime.recovery.tracking.kinds import (
    FRAMEWORKS,
    Kind,
    classify_type,
    list_members,
    read_generator,
    write_generator,
)
from disttrain_runtime.training_calls.frames import list_items, read_frame, write_frame

_MAX_OBJECTS = 64
_NEUTRAL_PACKAGES = FRAMEWORKS | {"tqdm", "rich"}
"""Their iterators do not read the program's variables."""


@dataclass(frozen=True, slots=True)
class Layer:
    """A suspended generator, or an object with `__next__`.

    Attributes:
        variables: The generator's arguments and free variables, or the object as "self".
    """

    source: CodeType | type
    variables: dict[str, Any]
    frame: FrameType | None = None

    @property
    def only_forwards(self) -> bool:
        """Whether it yields nothing but the variables of its own loops, so that no state goes into its items."""
        return _analyze(self.source)[1]

    def list_shared(self) -> dict[str, Any]:
        """Return the objects that it was given, and that the loop may refer to as well."""
        values = dict(self.variables)
        if self.frame is None:
            values |= {f"self.{name}": value for name, value in read_attributes(values["self"]).items()}
        kinds = (Kind.CONTAINER, Kind.OBJECT, Kind.FOREIGN)
        assigned = _analyze(self.source)[0]
        return {name: v for name, v in values.items() if name not in assigned and classify_type(type(v)) in kinds}


def list_layers(iterator: object) -> list[Layer]:
    """Return the layers of an iterator, outermost first. A generator's inner layers exist after its first item."""
    layers = []
    found: list[Any] = [iterator]
    for value in found:
        cls = type(value)
        if issubclass(cls, threading.Thread) or get_package(cls) in ("disttrain_runtime", "torch"):
            continue
        if cls is GeneratorType and (frame := value.gi_frame) is not None and not value.gi_running:
            code = frame.f_code
            names = (*code.co_varnames[: code.co_argcount + code.co_kwonlyargcount], *code.co_freevars)
            if str(frame.f_globals.get("__name__")).partition(".")[0] not in _NEUTRAL_PACKAGES:
                layers.append(Layer(code, read_frame(frame, names), frame))
            children = gc.get_referents(value, frame)  # No variable has the iterator of a `for`.
        elif inspect.isfunction(getattr(cls, "__next__", None)):
            if get_package(cls) not in _NEUTRAL_PACKAGES:
                layers.append(Layer(cls, {"self": value}))
            children = list(read_attributes(value).values())
        else:
            held = gc.get_referents(value)
            children = [item for each in held for item in (each[:_MAX_OBJECTS] if type(each) is tuple else [each])]
        for child in children:
            if issubclass(type(child), Iterator) and len(found) < _MAX_OBJECTS and id(child) not in map(id, found):
                found.append(child)
    return layers


def needs_variables(layers: Sequence[Layer], num_loaders: int) -> bool:
    """Return whether to restore the variables before a seek, and not only after it.

    Code that computes its items, or chooses among loaders, needs the state with which it began.
    """
    forwards = [layer.only_forwards for layer in layers]
    return bool(layers) and (num_loaders == 1 or (any(forwards) if num_loaders else all(forwards)))


@contextmanager
def keep_own_state(layers: Sequence[Layer]) -> Iterator[None]:
    """Undo the block's changes to the layers' random generators and to the variables that they assign to."""
    with ExitStack() as stack:
        for layer in layers:
            table = layer.frame.f_globals if layer.frame is not None else {}
            for target in (*_analyze(layer.source)[0], *_name_generators(layer)):
                with suppress(Exception):  # It may not exist yet.
                    stack.callback(_assign, layer, table, target, expressions.evaluate(target, table | layer.variables))
            used = [table.get(name) for name in getattr(layer.source, "co_names", ())]
            for member in (member for value in (*layer.variables.values(), *used) for member in list_members(value)):
                if classify_type(type(member)) is Kind.GENERATOR:
                    stack.callback(write_generator, member, read_generator(member))
        yield


def _name_generators(layer: Layer) -> Iterator[str]:
    """Yield the attributes and items of the shared objects that are random generators, which a load may replace."""
    for name, value in layer.list_shared().items():
        members = {f"{name}.{key}": item for key, item in read_attributes(value).items()}
        members |= {f"{name}[{key!r}]": item for key, item in list_items(value)}
        yield from (text for text, item in members.items() if classify_type(type(item)) is Kind.GENERATOR)


def _assign(layer: Layer, table: dict[str, Any], target: str, value: object) -> None:
    if not target.isidentifier():
        with suppress(Exception):  # Its owner may have been replaced.
            expressions.assign(target, table | layer.variables, value)
    elif layer.frame is not None and target in layer.variables:
        write_frame(layer.frame, {target: value})
    else:
        table[target] = value


@functools.cache
def _analyze(source: Any) -> tuple[frozenset[str], bool]:
    """Return the targets that a function or a class assigns to, other than local variables, and `only_forwards`."""
    try:
        root = ast.parse(textwrap.dedent(inspect.getsource(source))).body[0]
    except (OSError, TypeError, SyntaxError):
        return frozenset(), False
    parts = [part for part in ast.iter_child_nodes(root) if getattr(part, "name", "") != "__init__"]
    nodes = [node for part in parts for node in ast.walk(part)]
    stores = [n for n in nodes if isinstance(n, ast.Attribute | ast.Subscript) and isinstance(n.ctx, ast.Store)]
    assigned = set(map(ast.unparse, stores))
    assigned |= {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    loops = [node for node in nodes if isinstance(node, ast.For)]
    items = {ast.unparse(n) for loop in loops for n in ast.walk(loop.target) if isinstance(n, ast.expr)}
    yielded = {ast.unparse(node.value or node) for node in nodes if isinstance(node, ast.Yield | ast.YieldFrom)}
    return frozenset(assigned), len(loops) == 1 and bool(yielded) and yielded <= items
