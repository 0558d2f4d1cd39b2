"""Tells whether a stream that has loaded its `state_dict` would end later than it did before.

```python
def __iter__(self): return islice(self.stream, 1000)
def state_dict(self): return self.stream.state_dict()  # It lacks the count of islice.
```

Such a stream continues with the right samples, so no comparison of batches shows that its pass is now too long. The
counts inside its iterator are therefore recorded with each batch. If one is behind after a recovery, the pass is read
again from its start.
"""

from __future__ import annotations

import ctypes
import dis
import functools
import gc
import operator
from collections.abc import Iterator, Mapping
from itertools import islice
from types import CodeType, FrameType, GeneratorType
from typing import Any

_MAX_OBJECTS = 64
_RANGE_ITERATOR = type(iter(range(1)))


def read_counts(iterator: object) -> dict[str, int]:
    """Return the numbers that grow as an iterator nears its end, by names that are the same in every process."""
    counts: dict[str, int] = {}
    remaining: list[int] = []
    found: list[Any] = [iterator]
    for value in islice(found, _MAX_OBJECTS):
        if type(value) is GeneratorType:
            frame = value.gi_frame
            # The streams of Hugging Face save their counts, and reach a position by another path than at first.
            if frame is None or str(frame.f_globals.get("__name__")).startswith("datasets."):
                continue
            for name in _list_compared_variables(code := frame.f_code):
                if type(count := frame.f_locals.get(name)) is int:
                    counts[f"{code.co_name}.{name}"] = count
        elif type(value) is _RANGE_ITERATOR:
            remaining.append(operator.length_hint(value))
        elif type(value) is islice:
            remaining += _read_remaining(value)
        parts = [*gc.get_referents(value), *getattr(value, "__dict__", {}).values()]
        found += [part for part in parts if _may_count(part) and id(part) not in map(id, found)]
    return counts | {f"{index}/{len(remaining)}": -number for index, number in enumerate(remaining)}


def is_behind(live: Mapping[str, int], recorded: Mapping[str, int]) -> bool:
    """Compare two results of `read_counts` that follow the same batch."""
    return any(live[name] < recorded[name] for name in live.keys() & recorded.keys())


def _may_count(value: Any) -> bool:
    if type(value) is tuple:  # `zip` and `map` keep their sources in one.
        return 0 < len(value) <= _MAX_OBJECTS and any(issubclass(type(item), Iterator) for item in value)
    return type(value) is FrameType or issubclass(type(value), Iterator)


def _read_remaining(items: islice[Any]) -> list[int]:
    """Return how many more items it takes from its source, or nothing if it has no limit."""
    # No attribute shows these fields of CPython's `isliceobject`, and Python 3.14 has removed its `__reduce__`.
    _, _, stop, _, count = (ctypes.c_ssize_t * 5).from_address(id(items) + object.__basicsize__)
    return [stop - count] if stop >= 0 else []


@functools.cache
def _list_compared_variables(code: CodeType) -> tuple[str, ...]:
    """Return the variables that may end a generator, as in `if count >= limit`. Others may count from any number."""
    compared: set[str] = set()
    operands: set[str] = set()
    for step in dis.get_instructions(code):
        if step.opname == "COMPARE_OP":
            compared |= operands
        # A remainder, as in `if count % 1000 == 0`, says nothing about the end.
        if step.opname.startswith(("STORE_", "POP_", "BINARY_MODULO")) or step.argrepr == "%":
            operands = set()
        if "LOAD_FAST" in step.opname:
            operands.update(step.argval if type(step.argval) is tuple else [step.argval])
    return tuple(sorted(compared))
