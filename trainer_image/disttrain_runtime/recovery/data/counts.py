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
from itertools import islice, pairwise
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
            for name, sign in _list_counters(code := frame.f_code).items():
                if type(count := frame.f_locals.get(name)) is int:
                    counts[f"{code.co_name}.{name}"] = sign * count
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
def _list_counters(code: CodeType) -> dict[str, int]:
    """Return the variables that may end a generator, with 1 for `if count >= limit` and -1 for `remaining -= 1`.

    Others may count from any number.
    """
    signs: dict[str, int] = {}
    operands: set[str] = set()
    for earlier, step in pairwise(dis.get_instructions(code)):
        names = step.argval if type(step.argval) is tuple else [step.argval]
        if step.opname == "COMPARE_OP":
            signs = dict.fromkeys(operands, 1) | signs
        is_difference = earlier.argrepr in ("-", "-=") or earlier.opname.endswith("SUBTRACT")
        if is_difference and step.opname.startswith("STORE_FAST") and names[0] in operands:
            signs[names[0]] = -1
        # A remainder, as in `if count % 1000 == 0`, says nothing about the end.
        if step.opname.startswith(("STORE_", "POP_", "BINARY_MODULO")) or step.argrepr == "%":
            operands = set()
        if "LOAD_FAST" in step.opname:
            operands.update(names)
    return signs
