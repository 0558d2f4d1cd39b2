"""One rule for the objects that `kinds` takes for resources: a plain Python object is state, whoever defines it.

```python
policy = Beta(alpha, beta)  # It consists of its attributes, so another process can build it from them.
labelled = Subset(pool, indices)  # Only the indices are copied, because the other process has the pool too.
```

The exceptions are the classes in `state.exempt`, and the objects that lead to a connection, a thread or an output file.
An event counts only while no other thread may use it, as a queue does.
"""

from __future__ import annotations

import enum
import logging
import threading
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from disttrain_runtime.recovery.state.exempt import find_exemption, is_client
from disttrain_runtime.recovery.tracking import holders, tables
from disttrain_runtime.recovery.tracking.classes import (
    cache_by_class,
    find_instances,
    has_finalizer,
    is_buffer,
    read_attributes,
)
from disttrain_runtime.recovery.tracking.kinds import DICTS, SCALAR_TYPES, Kind, classify, classify_type, list_values
from disttrain_runtime.torch_compat.tensors import get_base

_NUMBER_BYTES, _OBJECT_BYTES = 8, 128
_MAX_PARTS = 256
_LEAVES = (enum.Enum, logging.Logger, type(threading.Lock()), type(threading.RLock()))
"""The resources that another process finds by their names, or creates itself."""


@cache_by_class
def is_plain_class(cls: type) -> bool:
    """Return whether the attributes of an instance are all of it, and whether they mean the same in another process."""
    is_python = not any(isinstance(vars(base).get("__new__"), types.BuiltinFunctionType) for base in cls.__mro__[:-1])
    # A context manager or a finalizer releases something that its process has acquired.
    is_bound = hasattr(cls, "__enter__") or has_finalizer(cls) or find_exemption(cls) is not None
    # These are restored by other means. A module is a resource only if it is a wrapper, such as DDP's.
    is_restored = issubclass(cls, DataLoader | IterableDataset | nn.Module | types.ModuleType) or is_buffer(cls)
    return is_python and not (is_bound or is_restored or "<locals>" in cls.__qualname__)


def is_thread_local(cls: Any) -> bool:
    """Return whether the instances have attributes for each thread, of which a copy gets those of the training."""
    return issubclass(cls, threading.local) and cls.__init__ is threading.local.__init__ and not has_finalizer(cls)


def is_plain(value: object) -> bool:
    """Return whether an object of the kind `RESOURCE` holds state in its attributes, and serves no process."""
    cls: type = type(value)
    if not is_plain_class(cls) or (issubclass(cls, threading.Event) and holders.is_shared(value)):
        return False
    try:
        read_attributes(value)
    except Exception:  # A proxy can raise anything when it is read.
        return False
    return not is_client(value)


def is_data(value: object) -> bool:
    """Return whether an object is a dataset, a table or a sampler. `recovery.data` restores the changes in them."""
    if tables.is_table(value):
        return True
    return issubclass(type(value), Dataset | Sampler) and classify_type(type(value)) is Kind.RESOURCE


def can_copy(value: object, is_known: Callable[[object], bool], sources: tables.Sources) -> bool:
    """Return whether another process can build a new object of the kind `RESOURCE` from its attributes.

    `is_known` returns whether the other process has an object already, so that it is not copied.
    """
    if type(value) is weakref.ref:
        callback = value.__callback__
        return is_known(value()) and is_weak_callback(callback) and (callback is None or is_known(callback))
    if not (is_plain_class(type(value)) or is_thread_local(type(value)) or tables.is_table(value)):
        return issubclass(type(value), enum.Enum)
    room = tables.MAX_DATA_BYTES if is_data(value) else float("inf")
    members: list[Any] = [value]
    seen = {id(value)}
    for member in members:
        kind = classify(member)
        is_table = tables.is_table(member)
        size = sources.count_bytes(member) if is_table else _count_bytes(member, kind, is_known)
        children = sources.list_parts(member) if is_table else _list_children(member, kind)
        if children is None or (is_table and size > tables.MAX_DATA_BYTES):
            return False
        room -= size
        classes = set(map(type, children))
        if (room := room - len(children) * (_NUMBER_BYTES if classes <= {int, float} else _OBJECT_BYTES)) < 0:
            return False
        for child in () if classes <= SCALAR_TYPES else children:
            if id(child) not in seen and (issubclass(type(child), tuple) or not is_known(child)):
                seen.add(id(child))
                members.append(child)
        if type(member) is weakref.ref and not (member() is None or id(member()) in seen or is_known(member())):
            return False
    return True


def is_weak_callback(callback: object) -> bool:
    """Return whether a copied weak reference may have a callback, which could otherwise run any code during a load."""
    is_function = type(callback) is types.FunctionType
    return callback is None or (is_function and callback.__module__ in ("weakref", "_weakrefset"))


def _count_bytes(value: Any, kind: Kind, is_known: Callable[[object], bool]) -> int:
    if kind not in (Kind.TENSOR, Kind.ARRAY) or (kind is Kind.TENSOR and is_known(get_base(value))):
        return 0
    return int(value.numel() * value.element_size() if hasattr(value, "numel") else value.nbytes)


def _list_children(value: Any, kind: Kind) -> list[Any] | None:
    """Return the objects that a copy of an object needs, or None if it has no copy."""
    if kind in (Kind.CONTAINER, Kind.TUPLE):
        return [*value, *list_values(value)] if isinstance(value, DICTS) else list(value)
    if kind in (Kind.VALUE, Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR) or issubclass(type(value), _LEAVES):
        return []
    if type(value) is weakref.ref:
        return [value.__callback__] if is_weak_callback(value.__callback__) else None
    if is_thread_local(type(value)):
        return list(vars(value).values())
    if kind is Kind.RESOURCE and is_plain(value):  # Without attributes, it may be a sentinel that is compared by `is`.
        return list(read_attributes(value).values()) or None
    constructor: object = type(value).__new__
    is_python = constructor is object.__new__ or type(value) is types.SimpleNamespace
    if kind in (Kind.OBJECT, Kind.FOREIGN) and is_python and not has_finalizer(type(value)):
        return list(read_attributes(value).values())
    return None


def list_inner_data(value: object) -> Iterator[tuple[str, Any]]:
    """Yield the datasets, samplers and loaders that one of these holds, each after the end of its path."""
    for name, member in getattr(value, "__dict__", {}).items():
        if type(member) in (list, tuple) and len(member) <= _MAX_PARTS:
            yield from ((f".{name}[{index}]", item) for index, item in enumerate(member) if is_data(item))
        elif is_data(member) or issubclass(type(member), DataLoader):  # Accelerate's loader has another inside.
            yield f".{name}", member


def list_data_in_use() -> set[int]:
    """Return the IDs of the datasets and samplers from which any loader of this process reads."""
    members = find_instances(DataLoader)
    found: set[int] = set()
    for member in members:
        inner = [each for _, each in list_inner_data(member) if id(each) not in found]
        found.update(map(id, inner))
        members += inner
    return found
