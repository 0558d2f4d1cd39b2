"""Undoes the changes of a script's own resume to its variables, so that its loop can return to an earlier step.

```python
first_epoch = 0
if os.path.exists("last.pt"):
    first_epoch = load_checkpoint("last.pt")  # This may be epoch 3, although the snapshot is inside epoch 2.
for epoch in range(first_epoch, 10):
    train_epoch(epoch)
```

The tracked state has only the values that training had changed by that step. A later checkpoint of the script also sets
the first epoch of its loop, and the values that have first changed since then, such as a scheduler's at the end of an
epoch. Each position therefore has the numbers with which its process entered the loop. Tensors are left to the
tracker's checksums.
"""

from __future__ import annotations

import json
import re
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from types import FrameType, SimpleNamespace
from typing import Any

from typing_extensions import override

from disttrain_runtime.recovery.tracking.graph import MISSING, Scope
from disttrain_runtime.recovery.tracking.kinds import Kind, classify, replace_items
from disttrain_runtime.recovery.tracking.roots import build_graph
from disttrain_runtime.system.hashing import TextHasher, hash_description, hash_with_secret
from disttrain_runtime.training_calls.frames import convert_to_scalar, read_frame, write_frame
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects

_OBJECT, _PATH, _OF_PROCESS, _ABSENT = "object", "path", "process", "absent"
_HASH = re.compile(r"[0-9a-f:]{16,}")
_MAX_TUPLE_ITEMS = 16
_MAX_SET_UP_SECONDS = 3600
_NAME_OF_PROCESS = re.compile(r"(^|_)(pid|port|fd|fileno|handle|ptr)$", re.IGNORECASE)
_MAX_INDEX = 1 << 32
"""A larger key is probably an address."""


class _SecretHasher(TextHasher):
    """Keys the hashes with the job's secret, so that a reader of a checkpoint cannot test guesses of a password."""

    @override
    def __call__(self, text: str, name: str = "") -> str:
        return hash_with_secret(super().__call__(text, name))


@dataclass(frozen=True, slots=True)
class _Table:
    """The variables of a scope or the items of a container. `write` takes new values, and `MISSING` deletes one."""

    path: str
    read: Callable[[], Mapping[Any, Any]]
    write: Callable[[Mapping[Any, Any]], None]
    length: Callable[[], int] | None = None
    """Set for a container of which only the length is recorded."""

    def describe(self, hash_text: TextHasher) -> dict[str, Any] | int:
        return self.length() if self.length else _describe_items(self, hash_text)


def record_values(frame: FrameType, objects: LoopObjects) -> bytes:
    """Return the numbers and the hashes of the texts that a loop can reach, before it starts."""
    hash_text = _SecretHasher(frame.f_globals)
    tables = {table.path: table.describe(hash_text) for table in _list_tables(frame, objects)}
    return zlib.compress(json.dumps({"": hash_text(""), **tables}).encode(), 1)


def restore_values(frame: FrameType, objects: LoopObjects, record: bytes) -> Callable[[], list[str]]:
    """Put the result of `record_values` in place, before the loop's header is evaluated and its state is tracked.

    Returns:
        A function that names the values that differ from the record, and were neither put back nor loaded since.
    """
    hash_text = _SecretHasher(frame.f_globals)
    tables = list(_list_tables(frame, objects))
    recorded = _decode_record(record, hash_text)
    remaining: list[tuple[_Table, dict[str, Any], dict[str, Any]]] = []
    resized: list[tuple[_Table, int]] = []
    for table in tables:
        if (old := recorded.get(table.path)) is None or old == table.describe(hash_text):
            continue
        if isinstance(old, int):
            resized.append((table, len(table.read())))
            continue
        changes = {}
        for key, value in table.read().items():
            before, now = old.get(repr(key), _ABSENT), _describe(key, value, hash_text)
            if now not in (before, _OF_PROCESS) and (before == _ABSENT or not isinstance(before, str)):
                changes[key] = MISSING if before == _ABSENT else before
        table.write(changes)
        remaining.append((table, old, _describe_items(table, hash_text)))

    def list_remaining() -> list[str]:
        names = [table.path.partition(":")[0] for table, length in resized if len(table.read()) == length]
        for table, old, before_load in remaining:
            loaded = _describe_items(table, hash_text)
            for key, value in old.items():
                now = loaded.get(key, _ABSENT)
                is_state = {_OF_PROCESS, _PATH}.isdisjoint([value, now])
                if is_state and repr(value) != repr(now) == repr(before_load.get(key, _ABSENT)):
                    names.append(table.path.partition(":")[0] + "." + key.strip("'"))
        return names

    return list_remaining


def _decode_record(record: bytes, hash_text: TextHasher) -> dict[str, Any]:
    recorded: dict[str, Any] = json.loads(zlib.decompress(record))
    if recorded.pop("", "") != hash_text(""):  # Another job's texts cannot be compared.
        for old in filter(lambda each: isinstance(each, dict), recorded.values()):
            old.update({key: _PATH for key, value in old.items() if isinstance(value, str) and _HASH.fullmatch(value)})
    return recorded


def _describe_items(table: _Table, hash_text: TextHasher) -> dict[str, Any]:
    return {repr(key): _describe(key, value, hash_text) for key, value in table.read().items()}


def _describe(key: object, value: Any, hash_text: TextHasher) -> Any:
    """Return a value that can be put back, or a text that stands for one that cannot."""
    if value is None:
        return None
    kind = classify(value)
    if kind in (Kind.RESOURCE, Kind.FUNCTION, Kind.ITERATOR) or _NAME_OF_PROCESS.search(str(key)):
        return _OF_PROCESS
    if type(value) is tuple and len(value) <= _MAX_TUPLE_ITEMS:
        return hash_description([_describe("", item, hash_text) for item in value])
    if (scalar := convert_to_scalar(value) if kind is Kind.VALUE else None) is None:
        return _OBJECT
    if isinstance(scalar, str):  # A text may be a secret, and a path usually names the loaded checkpoint.
        return _PATH if "/" in scalar else hash_text(scalar, str(key))
    clocks = time.time(), time.monotonic()  # noqa: TID251 - the script has read these clocks
    is_clock_reading = type(scalar) is float and round(scalar, 4) != scalar
    is_clock_reading &= any(max(now / 2, now - _MAX_SET_UP_SECONDS) < scalar <= now for now in clocks)
    return _OF_PROCESS if is_clock_reading else scalar


def _list_tables(frame: FrameType, objects: LoopObjects) -> Iterator[_Table]:
    roots = objects.build_roots(frame, SimpleNamespace(), lambda _: False, dict)
    graph = build_graph(roots)
    name = frame.f_code.co_name.replace("<module>", "__main__")

    def write_variables(values: Mapping[str, Any]) -> None:
        assigned = {key: value for key, value in values.items() if value is not MISSING}
        write_frame(frame, assigned)
        objects.variables.update(assigned)

    yield _Table(name, partial(read_frame, frame, list(objects.variables)), write_variables)
    for path, scope in graph.scopes.items():
        if scope.owner is not vars(roots.objects[name]):  # That is a copy of the frame's variables.
            yield _Table(f"{path}:attributes", partial(_read_scope, scope), partial(_write_scope, scope))
    for path, wrapper in objects.wrappers.items():
        if hasattr(wrapper, "__dict__"):
            yield _Table(f"{path}:counters", partial(_read_counters, wrapper), partial(_write_counters, wrapper))
    for path, items in graph.by_kind[Kind.CONTAINER].items():
        length = items.__len__ if path in graph.data or not _has_stable_keys(items) else None
        yield _Table(f"{path}:items", partial(_read_items, items), partial(_write_items, items), length)


def _read_scope(scope: Scope) -> dict[str, Any]:
    # A library's private flag may record an action of this process.
    return {
        name: value
        for name, value in scope.read().items()
        if name not in scope.ignored and value is not MISSING
        if scope.is_script or type(value) is not bool or not name.startswith("_")
    }


def _write_scope(scope: Scope, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        scope.set(name, value)


def _read_counters(wrapper: object) -> dict[str, Any]:
    return {name: value for name, value in vars(wrapper).items() if type(value) is int and not name.startswith("_")}


def _write_counters(wrapper: object, values: Mapping[str, Any]) -> None:
    vars(wrapper).update({name: value for name, value in values.items() if value is not MISSING})


def _has_stable_keys(items: Any) -> bool:
    if isinstance(items, dict):
        return all(type(key) is str or (type(key) is int and key < _MAX_INDEX) for key in items)
    return not isinstance(items, set) or not items


def _read_items(items: Any) -> dict[Any, Any]:
    return dict(items.items() if isinstance(items, dict) else enumerate(items))


def _write_items(items: Any, values: Mapping[Any, Any]) -> None:
    if values:
        kept = {key: value for key, value in {**_read_items(items), **values}.items() if value is not MISSING}
        replace_items(items, kept if isinstance(items, dict) else kept.values())
