"""Keeps a log file, a progress bar or a lock from making the object that holds it unrecoverable.

```python
for epoch in range(10):
    meter = Meter(tqdm(loader))  # A new process runs this line again, and gets its own bar.
    for batch in meter.bar:
        meter.add(train_step(batch))  # The sum is saved. It is loaded around the new bar.
```

An *output* is an object that only reports or synchronizes. It is encoded as a `Placeholder`, for which a load puts in
the object that the new process has at the same place.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Collection
from concurrent.futures import Future
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import Sampler

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.tracking import holders, plain, positions, script_code, tables
from disttrain_runtime.recovery.tracking.classes import (
    get_package,
    has_finalizer,
    is_buffer,
    is_service,
    write_attributes,
)
from disttrain_runtime.recovery.tracking.graph import Scope
from disttrain_runtime.recovery.tracking.kinds import (
    ENTERED,
    FROZEN_DICTS,
    SERVICES,
    Kind,
    classify,
    classify_type,
    create_frozen,
    get_proxied,
    is_script_module,
    is_view_of_data,
    list_members,
    read_children,
    replace_items,
)
from disttrain_runtime.recovery.tracking.shares import digest_sample

_OUTPUT_PACKAGES = (SERVICES - {"datasets", "deepspeed", "fsspec"}) | {"logging", "csv", "_csv", "contextlib"}
OUTPUT_NAME = re.compile(
    r"(Logger|[wW]riter|Reporter|Progress|Bar|tqdm|Timer|Profiler|profile|[lL]ock|Thread|Executor|Event|Stream|Handle"
    r"|TextIOWrapper|Figure|Axes|Run)$"
)
"""Matches the names of the usual classes of outputs."""
_TIME_NAME = re.compile(r"time|start|began|elapsed|(^|_)(t0|tic)$")
_ABSENT = object()


@dataclass(frozen=True, slots=True)
class Placeholder:
    """Stands for an output, given the result of `identify`. In a loop's variable, it may stand for any resource.

    Attributes:
        progress: How far the file had been read, if it is an input.
        path: The path of an input. The records of 0.6.0 have none.
    """

    name: str
    progress: int | str | None
    path: str | None = None


_CREDENTIALS = (Placeholder("str", None), Placeholder("bytes", None))
_LOST_ITEM = object()
"""Stands for a credential of an earlier job that is missing from a list. A script fetches a missing token again, but
nothing fills such a list, which may be a queue of signed URLs."""


def has_contents(value: Any) -> bool:
    """Return whether an object of the kind `RESOURCE` has data that another process would lack."""
    return holders.holds_data(value) or is_view_of_data(value)


def is_resource(value: Any) -> bool:
    """Return whether an object belongs to its process, and has no data that another process would lack."""
    if has_contents(value):
        return False
    return is_output(value) or (classify(value) is Kind.RESOURCE and not is_buffer(type(value)))


def is_output(value: Any) -> bool:
    """Return whether an object only reports or synchronizes, so that training cannot depend on its contents."""
    cls: type = type(value)
    if (kind := classify_type(cls)) is Kind.OBJECT:  # An object that closes its file when it is freed has no copy.
        return has_finalizer(cls) and not issubclass(cls, Optimizer) and not may_affect_training(value)
    if kind not in (Kind.RESOURCE, Kind.FOREIGN) or holders.holds_data(value):
        return False
    if issubclass(cls, io.IOBase):
        try:
            return bool(value.closed or value.writable())
        except ValueError:  # Its buffer has been detached.
            return True
    if issubclass(cls, Future):  # It may hold a batch that has been loaded ahead.
        is_successful = value.done() and not value.cancelled() and value.exception() is None
        return not is_successful or classify(value.result()) is Kind.VALUE
    if is_buffer(cls) or issubclass(cls, nn.Module) or classify(value) is not Kind.RESOURCE:
        return False
    if any(get_package(base) in _OUTPUT_PACKAGES for base in cls.__mro__) or OUTPUT_NAME.search(cls.__name__):
        return True
    # A library's object is a resource only if it holds a service.
    return kind is Kind.FOREIGN or (is_service(cls) and not cls.__name__.endswith("Cache"))


def fill_placeholders(
    value: Any,
    current: Any,
    known: Collection[int],
    list_data_in_use: Callable[[], Collection[int]] = set,
    keeps_share: Callable[[Any, Any], bool] = lambda *_: False,
) -> tuple[Any, list[Any]]:
    """Give a decoded value the outputs of `current`, which is this process's value of the same variable.

    A part whose output this process has not created yet is left out, so that the script creates it when it needs it.

    Args:
        value: It is changed in place, unless it is a tuple.
        current: Any object.
        known: The IDs of the objects that decoding has not created.
        list_data_in_use: Returns the IDs of the loaders' datasets and samplers. If the script has created one again,
            it stays, because a call such as `sampler.set_epoch` must reach the loader. So does a sampler that
            has another rank or number of replicas after a resize.
        keeps_share: Returns whether any other value of this process stays in place of a new dataset or sampler.

    Returns:
        The value, or `current` if all of it is left out, and the parts that are left out.

    Raises:
        ValueError: A file cannot get to its position.
    """
    results: dict[int, Any] = {}
    omitted: list[Any] = []

    def fill(item: Any, own: Any) -> Any:
        if type(item) is Placeholder:
            return _fill_placeholder(item, own)
        is_new_data = plain.is_data(item) and type(own) is type(item) and id(item) not in known
        is_built_again = is_new_data and id(own) not in known and not _has_other_rows(item, own)
        if (is_new_data and _has_other_share(item, own)) or (is_built_again and id(own) in list_data_in_use()):
            return own
        if plain.is_data(item) and id(item) not in known and keeps_share(own, item):
            return own
        if id(item) not in known and (target := get_proxied(item)) is not None:
            target = fill(target, get_proxied(own))
            return _ABSENT if target is _ABSENT else MappingProxyType(target)
        kind = classify_type(cls := type(item))
        is_entered = item.dtype.kind == "O" if kind is Kind.ARRAY else kind in ENTERED
        is_entered = is_entered or (kind is Kind.RESOURCE and plain.is_plain_class(cls))
        if id(item) in known or tables.is_table(item) or not is_entered:
            return item
        if id(item) in results:
            return results[id(item)]
        results[id(item)] = item
        is_present = type(own) is type(item) or (kind is Kind.CONTAINER and isinstance(own, type(item)))
        parts, own_parts = _read_parts(item), _read_parts(own) if is_present else {}
        filled = {key: fill(part, own_parts.get(key)) for key, part in parts.items()}
        absent = [key for key, part in filled.items() if part is _ABSENT]
        if absent and (not is_present or kind in (Kind.TUPLE, Kind.ARRAY)):
            results[id(item)] = _ABSENT
        elif any(filled[key] is not part for key, part in parts.items()):
            omitted.extend(_mark_lost_item(item, parts[key]) for key in absent)
            filled |= {key: own_parts.get(key, _ABSENT) for key in absent}
            results[id(item)] = _write_parts(item, {key: part for key, part in filled.items() if part is not _ABSENT})
        return results[id(item)]

    result = fill(value, current)
    return (current, [value]) if result is _ABSENT else (result, omitted)


def _mark_lost_item(owner: Any, part: Any) -> Any:
    is_item = classify(owner) is Kind.CONTAINER and not isinstance(owner, dict)
    return _LOST_ITEM if is_item and type(part) is Placeholder and part in _CREDENTIALS else part


def _has_other_share(first: Any, second: Any) -> bool:
    names = ("rank", "num_replicas") if isinstance(first, Sampler) else ()
    return any(getattr(first, name, None) != getattr(second, name, None) for name in names)


def _has_other_rows(first: Any, second: Any) -> bool:
    """Return whether two tables differ, as they do if the script has computed one of them from other weights."""
    return tables.is_table(first) and digest_sample(first) != digest_sample(second)


def _fill_placeholder(placeholder: Placeholder, own: Any) -> Any:
    if not positions.is_counterpart(own, placeholder.name, placeholder.path):
        return _ABSENT
    if placeholder.progress is not None:
        positions.write_progress(own, placeholder.progress)
    return own


def _read_parts(value: Any) -> dict[Any, Any]:
    return dict(enumerate(value.flat)) if classify_type(type(value)) is Kind.ARRAY else read_children(value)


def _write_parts(value: Any, parts: dict[Any, Any]) -> Any:
    kind = classify_type(type(value))
    if kind is Kind.TUPLE:
        return create_frozen(type(value), parts if type(value) in FROZEN_DICTS else list(parts.values()))
    if kind is Kind.CONTAINER:
        replace_items(value, parts if isinstance(value, dict) else parts.values())
    elif kind is Kind.ARRAY:
        for index, part in parts.items():
            value.flat[index] = part
    else:
        write_attributes(value, parts)
    return value


def may_affect_training(value: Any) -> bool:
    """Return whether a value that holds an output also has numbers or tensors that the script may compute with."""
    cls: type = type(value)
    if is_service(cls):
        return False
    if value is _LOST_ITEM or any(
        type(member) is Placeholder and member.progress is not None for member in list_members(value)
    ):
        return True
    if classify_type(cls) not in ENTERED:
        return False
    names = [str(name) for name, part in read_children(value).items() if _has_numbers(str(name), part)]
    if names and is_script_module(cls.__module__) and not issubclass(cls, nn.Module):
        return script_code.are_attributes_used(cls, names)
    return bool(names)


def _has_numbers(name: str, value: Any) -> bool:
    """Return whether a variable holds numbers at any depth, other than the reading of a clock."""
    if type(value) in (bool, int, float):
        return type(value) is not float or not _TIME_NAME.search(name)
    if is_service(type(value)):
        return False
    for member in list_members(value):
        kind = classify_type(type(member))
        if kind in (Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR) or isinstance(member, nn.Module):
            return True
        if kind in ENTERED and any(type(part) in (bool, int, float) for part in read_children(member).values()):
            return True
    return False


def find_flags(
    scope: Scope, owner: Any, created: str, changed: Collection[str], is_foreign: bool
) -> dict[str, Deviation]:
    """Return the flags that may say that a resource has been created, which would be wrong in a new process.

    Without them, the owner creates the resource again. The kind of each says whether that resets other state too.

    Args:
        scope: The variables.
        owner: The object or the class that has them.
        created: The variable with the resource.
        changed: The variables that training has changed.
        is_foreign: Whether the owner is an object of a library that is not known to hold training state.
    """
    flags = [name for name in changed if type(scope.get(name)) is bool]
    cls: type = owner if isinstance(owner, type) else type(owner)
    if not scope.is_script:
        has_private = not issubclass(cls, nn.Module | SimpleNamespace)
        return {name: Deviation.REPORTING for name in flags if is_foreign or (has_private and name.startswith("_"))}
    guards = script_code.find_guards(cls, created) if changed else {}
    if guards is None:
        guards = {name: set(changed) for name in flags}
    kinds = {}
    for flag in sorted(guards.keys() & changed):
        reset = guards[flag].intersection(changed) - {flag, created}
        has_state = not is_service(cls) and any(_has_numbers(name, scope.get(name)) for name in reset)
        kinds[flag] = Deviation.INCOMPLETE if has_state else Deviation.REPORTING
    return kinds
