"""Encodes values as JSON and tensors for another process that runs the same script.

An object that existed before training is named by its path. A newer one is described by its class and its contents.
A function is a name of code that the script has, and its variables. See `functions`.
`decoding` is the inverse, and has to keep reading whatever a release has stored.
"""

from __future__ import annotations

import datetime
import enum
import inspect
import json
import logging
import marshal
import sys
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from functools import cached_property, partial
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MethodType
from typing import Any

import torch
import xxhash
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.hooks import RemovableHandle

from disttrain_runtime.recovery.state.dtensors import describe_shard, get_local_tensor, is_dtensor
from disttrain_runtime.recovery.state.rank_state import from_bytes
from disttrain_runtime.recovery.tracking import functions, holders, plain, tables
from disttrain_runtime.recovery.tracking.classes import (
    get_package,
    has_finalizer,
    has_native_state,
    is_buffer,
    is_image,
    is_service,
    name_class,
    read_closure,
)
from disttrain_runtime.recovery.tracking.columns import ColumnEncoder, NotPlainError
from disttrain_runtime.recovery.tracking.credentials import encrypt_credentials, has_secret_name, is_credential_in_bytes
from disttrain_runtime.recovery.tracking.graph import MISSING, ObjectGraph, is_inside, is_script_function
from disttrain_runtime.recovery.tracking.kinds import (
    FROZEN_DICTS,
    SCALAR_TYPES,
    Kind,
    classify,
    classify_type,
    get_proxied,
    is_native_object,
    is_view_of_data,
)
from disttrain_runtime.recovery.tracking.positions import get_input_path, identify, is_input_file, read_progress
from disttrain_runtime.recovery.tracking.storage import Anchors, list_live_parts
from disttrain_runtime.recovery.tracking.watchers import list_parts
from disttrain_runtime.serialization.places import describe_place
from disttrain_runtime.torch_compat.optimizers import has_step_wrapper
from disttrain_runtime.torch_compat.tensors import get_base, get_sparse_parts

_MAX_SCALARS = 2048
_MAX_ITEMS = 256
_ABRIDGED_ITEMS = 32
"""Where the time per step matters, a longer list of objects is represented by its length and its last items."""
_COPIED_KINDS = (Kind.CONTAINER, Kind.GENERATOR, Kind.OBJECT, Kind.FOREIGN)
_OMITTED_KINDS = (Kind.RESOURCE, Kind.OBJECT)
_HOOKABLE = (nn.Module, nn.Parameter, Optimizer)
_TEXT_TAGS = {torch.dtype: "dtype", PurePath: "file", complex: "complex", Decimal: "Decimal", Fraction: "Fraction"}
CREATED_RESOURCES: dict[str, Callable[[], Any]] = {
    "lock": threading.Lock,
    "reentrant lock": threading.RLock,
    "stdout": lambda: sys.stdout,
    "stderr": lambda: sys.stderr,
}
"""The resources that any process can create, by their names in an encoding."""
_LOCK_NAMES = {type(CREATED_RESOURCES[name]()): name for name in ("lock", "reentrant lock")}


class EncodingError(Exception):
    """A value cannot be rebuilt in another process. The message is the name of its type."""

    def __init__(self, value: object) -> None:
        super().__init__(type(value).__name__)
        kind = classify(value)
        self.cls = type(value)
        self.holds_data = holders.holds_data(value)
        is_library_function = kind is Kind.FUNCTION and not is_script_function(value)
        self.is_resource = (kind is Kind.RESOURCE and not self.holds_data) or is_library_function


@dataclass(slots=True)
class Encoded:
    """A value as JSON text, and the dense tensors to which the text refers by index."""

    text: str = ""
    tensors: list[Tensor] = field(default_factory=list)
    is_abridged: bool = False
    """Whether parts are left out, so that the value can be compared but not decoded."""
    sources: dict[str, Tensor] = field(default_factory=dict)
    """The live tensors that decoding would create, by their labels. They are not saved."""
    has_outputs: bool = False
    """Whether decoding would create a `Placeholder`. This is not saved."""
    has_tables: bool = False
    """Whether it would create a table. This is not saved either."""
    handles: set[str] = field(default_factory=set)
    """The names of the hooks whose handles it would create, which are not saved."""

    @property
    def nbytes(self) -> int:
        return len(self.text) + sum(tensor.nbytes for tensor in self.tensors)


class Encoder:
    """Encodes several named values. An object that two of them share is shared again after decoding.

    Args:
        graph: The objects that the other process has too.
        read: Returns the contents of a mutable object, either now or at the last sync point.
        get_anchors: Returns the tensors of the graph whose views are encoded as references.
        abridge: Whether to shorten long containers.
        live: Newer objects that the other process has too, by name. Their contents are encoded if they have any.
        closures: Checks the variables of new functions. Without it, they are refused.
        name_hook: Returns a name for the hook of a handle, if the other process will get that hook.
    """

    _MAX_HEX_BYTES: float = 64 * 1024

    def __init__(
        self,
        graph: ObjectGraph,
        read: Callable[[Any], Any],
        get_anchors: Callable[[], Anchors] | None = None,
        *,
        abridge: bool = False,
        live: Mapping[str, object] | None = None,
        closures: functions.Closures | None = None,
        name_hook: Callable[[RemovableHandle], str | None] = lambda _: None,
    ) -> None:
        self._name_hook = name_hook
        self._closures = closures
        self._is_in_function = False
        self._homes: tuple[str, ...] = ()
        self._home_function: object = None
        """A function that the innermost object may have only because of `_homes`."""
        self._num_hookable = 0
        """The number of references to the set-up's modules, parameters and optimizers so far."""
        self._live = {id(value): name for name, value in (live or {}).items()}
        self._graph = graph
        self._read = read
        self._get_anchors = get_anchors
        self.abridge = abridge
        self._labels: dict[int, tuple[str, object]] = {}
        """The label of each new object. The reference keeps its ID from being used again."""
        self._columns: dict[str, ColumnEncoder] = {}
        """The encoders of the values that have long lists, by the names of those values."""

    def list_new_ids(self, cls: type) -> set[int]:
        """Return the IDs of the instances of a class that were encoded with their contents."""
        return {key for key, (_, value) in self._labels.items() if issubclass(type(value), cls)}

    def encode(
        self, name: str, value: Any, owner: str | None = None, is_omitted: Callable[[Any], bool] | None = None
    ) -> Encoded:
        """Encode a value. The members of the object at the path `owner` are copied, not named, apart from tensors.

        `is_omitted` returns whether an object is encoded as a `Placeholder` instead of being refused.

        Raises:
            EncodingError: A part of the value cannot be copied.
        """
        self._owner, self._is_omitted = owner, is_omitted
        self._name = name
        self._is_service = is_service(type(value))
        self._first_label = len(self._labels)
        self._result = Encoded()
        try:
            self._result.text = json.dumps(encrypt_credentials(self._encode(value), name))
        except (EncodingError, RecursionError) as error:
            self._labels = dict(islice(self._labels.items(), self._first_label))
            self._columns.pop(name, None)
            raise (error if isinstance(error, EncodingError) else EncodingError(value)) from None
        return self._result

    def encode_copy(self, name: str, value: Any) -> Encoded:
        """Encode a value with the bytes of its tensors, even if they are views of the tensors in the graph."""
        get_anchors, self._get_anchors = self._get_anchors, None
        try:
            return self.encode(name, value)
        finally:
            self._get_anchors = get_anchors

    def _encode(self, value: Any) -> Any:
        if type(value) in SCALAR_TYPES:
            return value
        if value is MISSING:
            return ["missing"]
        if type(value) is bytes and len(value) > self._MAX_HEX_BYTES and not is_credential_in_bytes(value, self._name):
            return ["buffer", self._add_tensors([from_bytes(value)])]
        kind = classify(value)
        if kind is Kind.VALUE:
            return _encode_value(value)
        # A frozendict of the set-up is named, because a large one has items without paths.
        if kind is Kind.TUPLE and not (type(value) in FROZEN_DICTS and id(value) in self._graph.paths):
            items = dict(value.items()) if isinstance(value, FROZEN_DICTS) else value
            nodes = self._encode_items(items, is_set=isinstance(value, frozenset))
            if type(names := getattr(type(value), "_fields", None)) is tuple and has_secret_name(names):
                nodes = encrypt_credentials({"keys": list(names), "values": nodes})["values"]
            return ["tuple", name_class(type(value)), nodes]
        path, owner = self._graph.paths.get(id(value)), self._owner
        if path is not None and not (owner is not None and kind in _COPIED_KINDS and is_inside(path, [owner])):
            self._num_hookable += issubclass(type(value), _HOOKABLE)
            return ["path", path]
        if kind is Kind.FUNCTION and self._home_function is None and functions.is_at_home(value, self._homes):
            self._home_function = value
        if is_view_of_data(value):  # It has no label, because a cycle may lead to it before it can be created.
            return ["proxy", self._encode(get_proxied(value))]
        return self._find_reference(value) or self._encode_unnamed(value, kind)

    def _find_reference(self, value: object) -> list[Any] | None:
        """Return a reference to the handle of a carried hook, or to an object that has been encoded already."""
        if type(value) is RemovableHandle and (hook := self._name_hook(value)):
            self._result.handles.add(hook)
            return ["handle", hook]
        if id(value) in self._labels:
            return ["label", self._labels[id(value)][0]]
        for owner, columns in self._columns.items():
            if (number := columns.numbers.get(id(value))) is not None:
                return ["item", owner, number]
        return None

    def _encode_unnamed(self, value: Any, kind: Kind) -> list[Any]:
        name = self._live.get(id(value))
        if name is not None and kind not in _COPIED_KINDS:
            return ["live", name]
        if tables.is_table(value):
            return self._encode_table(value)
        if type(value) is inspect.Signature:  # Its annotations may be any objects, and do not affect a call.
            return ["signature", self._encode([(p.name, int(p.kind), p.default) for p in value.parameters.values()])]
        is_dead_reference = type(value) is weakref.ref and value() is None
        if is_dead_reference or (kind is Kind.RESOURCE and plain.can_copy(value, self._is_known, self._graph.tables)):
            if issubclass(type(value), enum.Enum):
                return _encode_value(value)
            if type(value) is weakref.ref:
                return ["weak", self._encode(value()), self._encode(value.__callback__)]
            kind = Kind.OBJECT
        elif kind in _OMITTED_KINDS and self._is_omitted is not None and self._is_omitted(value):
            return self._encode_output(value)
        self._add_label(value)
        return [*(["new"] if name is None else ["into", name]), *self._encode_new(value, kind)]

    def _add_label(self, value: object) -> None:
        self._labels[id(value)] = (f"{self._name}#{len(self._labels) - self._first_label}", value)

    def _encode_table(self, value: Any) -> list[Any]:
        if not plain.can_copy(value, self._is_known, self._graph.tables):
            if self._is_omitted is not None and self._is_omitted(value):
                return self._encode_output(value)
            raise EncodingError(value)
        self._add_label(value)
        self._result.has_tables = True
        return ["new", "table", self._encode(self._graph.tables.describe(value))]

    def _is_known(self, value: object) -> bool:
        return id(value) in self._graph.paths or id(value) in self._labels

    def _encode_output(self, value: Any) -> list[Any]:
        if type(value) in _LOCK_NAMES:
            return ["resource", _LOCK_NAMES[type(value)]]
        if value is sys.stdout or value is sys.stderr:
            return ["resource", "stdout" if value is sys.stdout else "stderr"]
        if isinstance(value, logging.Logger):
            return ["logger", value.name]
        if type(value) is RemovableHandle and functions.is_removed(value):
            return ["handle", ""]
        self._result.has_outputs = True
        if is_input_file(value):
            return ["output", identify(value), read_progress(value), get_input_path(value)]
        return ["output", identify(value), None]

    def _encode_new(self, value: Any, kind: Kind) -> list[Any]:
        if kind is Kind.TENSOR:
            self._result.sources[self._labels[id(value)][0]] = value
            return self._encode_tensor(value)
        if kind is Kind.ARRAY and (value.dtype.kind not in "VT" or self._can_copy_records(value)):
            return self._encode_array(value)
        if kind is Kind.GENERATOR:
            place = isinstance(value, torch.Generator) and describe_place(value.device)
            return ["generator", name_class(type(value)), place, self._encode(self._read(value))]
        if kind in (Kind.FUNCTION, Kind.CONTAINER):
            return self._encode_callable(value) if kind is Kind.FUNCTION else self._encode_container(value)
        if holders.is_copyable(value):
            if self.abridge and holders.is_large(value):
                self._result.is_abridged = True
                return ["holder", type(value).__name__]
            return ["holder", type(value).__name__, self._encode(holders.read(value))]
        if is_native_object(value) or (kind is Kind.FOREIGN and is_image(type(value))):
            if self.abridge and is_image(type(value)):
                self._result.is_abridged = True
                return ["native"]
            return ["native", name_class(type(value)), self._encode(_read_state(value))]
        if kind in (Kind.OBJECT, Kind.FOREIGN) and not has_finalizer(type(value)):
            return ["object", name_class(type(value)), self._encode_attributes(value, kind)]
        raise EncodingError(value)

    def _encode_container(self, value: Any) -> list[Any]:
        if functions.has_handles(value) and functions.is_hook_table(value):
            for hook in value.values():  # The script could not remove the copy of such a hook.
                if classify(hook) is Kind.FUNCTION and not self._graph.is_known(hook):
                    raise EncodingError(hook)
        option = value.default_factory if isinstance(value, defaultdict) else None
        option = self._encode(value.maxlen if isinstance(value, deque) else option)
        items = self._encode_items(self._read(value), is_set=isinstance(value, set))
        return ["container", name_class(type(value)), option, items]

    def _encode_callable(self, value: Any) -> list[Any]:
        # Training does not depend on a service, so an edit of its functions must not make the state incomplete.
        if self._closures is None or self._is_service or not functions.is_allowed(value, self._homes):
            raise EncodingError(value)
        # A library that keeps a module's `forward` in an attribute has wrapped it, and its wrapper is not carried.
        if type(value) is MethodType and functions.name_library_method(value) == "forward" and not self._is_in_function:
            raise EncodingError(value)
        outer = self._is_omitted, self._is_in_function
        self._is_omitted, self._is_in_function = None, True  # A load puts no output into a function.
        try:
            if type(value) is partial:
                return ["partial", self._encode_items([value.func, value.args, value.keywords, dict(vars(value))])]
            if name := functions.name_harmless(value):
                return ["library function", *name]
            if name := functions.name_at_home(value, self._homes):
                return ["class's function", *name]
            if method := functions.name_library_method(value):
                return ["library method", self._encode(value.__self__), method]
            if type(value) is MethodType:
                return ["method", self._encode(value.__func__), self._encode(value.__self__)]
            return self._encode_function(value, self._closures)
        except EncodingError:
            raise EncodingError(value) from None
        finally:
            self._is_omitted, self._is_in_function = outer

    def _encode_function(self, function: Any, closures: functions.Closures) -> list[Any]:
        if type(function) is not FunctionType or (code := closures.name_code(function, self._homes)) is None:
            raise EncodingError(function)
        cells = closures.add(function, self._name, self._labels)
        new = {name for name, cell in zip(function.__code__.co_freevars, cells, strict=True) if cell is None}
        variables = {name: value for name, value in read_closure(function).items() if name in new}
        return ["function", *code, cells, self._encode_items([variables, *functions.read_members(function)])]

    def _can_copy_records(self, array: Any) -> bool:
        """Refuse a new view of a structured array, which would no longer share its memory."""
        is_whole = array.base is None or self._get_anchors is None
        return bool(array.dtype.names) and not array.dtype.hasobject and is_whole

    def _encode_array(self, value: Any) -> list[Any]:
        if value.dtype.kind == "O":
            return ["objects", list(value.shape), self._encode_items(value.ravel())]
        if value.base is not None and (parts := list_live_parts(value)) and (view := self._encode_anchored(*parts)):
            return ["array alias", view]
        dtype = value.dtype.descr if value.dtype.names else value.dtype.str
        return ["array", self._add_tensors(list_parts(self._read(value))), dtype, list(value.shape)]

    def _encode_attributes(self, value: Any, kind: Kind) -> Any:
        cls: type = type(value)
        attributes = self._read(value)
        if issubclass(cls, Optimizer) and has_step_wrapper(value):
            attributes = {name: item for name, item in attributes.items() if name != "step"}
        if kind is Kind.FOREIGN and not is_plain_object(value):
            raise EncodingError(value)
        try:
            return self._encode_at_home(cls, attributes)
        except EncodingError as error:
            # Another object with a file or a thread is taken for a resource, but these are known to hold state.
            has_data = not is_service(cls) and any(is_buffer(type(item)) for item in attributes.values())
            if error.is_resource and (has_data or kind is Kind.FOREIGN or issubclass(cls, Optimizer)):
                raise EncodingError(value) from None
            raise

    def _encode_at_home(self, cls: type, attributes: dict[str, Any]) -> Any:
        """Encode the attributes of an object, with the functions of its library unless it may have registered them.

        A load does not repeat what a library has done to the set-up, such as adding a hook or wrapping `forward`.
        """
        outer, num_hookable = (self._homes, self._home_function), self._num_hookable
        self._homes, self._home_function = functions.list_homes(cls), None
        try:
            nodes, function = self._encode_items(attributes), self._home_function
        finally:
            self._homes, self._home_function = outer
        # A scheduler only calls its functions.
        if function is not None and self._num_hookable > num_hookable and not issubclass(cls, LRScheduler):
            raise EncodingError(function)
        return nodes

    def _encode_tensor(self, value: Tensor) -> list[Any]:
        if type(value) is Tensor and value.layout is torch.sparse_coo and not is_trained_leaf(value):
            return ["sparse", self._encode((*get_sparse_parts(value), value.shape)), value.is_coalesced()]
        local = get_local_tensor(value)
        if type(local) not in (Tensor, nn.Parameter) or local.layout != torch.strided:
            raise EncodingError(value)
        flags = [isinstance(value, nn.Parameter), is_trained_leaf(value)]
        template = None if local is value else self._templates.get(_identify_sharding(value))
        if local is not value and template is None:
            raise EncodingError(value)
        if (view := self._encode_anchored(local)) is not None:
            return ["alias", view, local.is_conj(), template, self._find_differentiated_base(value), *flags]
        index = self._add_tensors(self._read(value))
        if index is None and local.numel() and not local.is_meta:  # FSDP has freed its memory.
            raise EncodingError(value)
        if local is value:
            return ["tensor", index, str(value.dtype), list(value.shape), describe_place(local.device), *flags]
        return ["shard", index, str(value.dtype), template, describe_shard(value), describe_place(local.device), *flags]

    def _encode_anchored(self, view: Tensor) -> list[Any] | None:
        """Refer to the memory of a view if a tensor of the set-up has all of its values."""
        if self._get_anchors is None or (anchor := self._get_anchors().find(view)) is None:
            return None
        layout = [anchor.stride, anchor.offset, str(view.dtype), view.shape, view.stride()]
        return ["storage of", anchor.path, anchor.part, *([] if anchor.is_whole else [layout])]

    def _find_differentiated_base(self, view: Tensor) -> str | None:
        """Return the path of the parameter that gets the gradients of a view, such as of a cached `weight.t()`."""
        base = get_base(view)
        with suppress(RuntimeError):  # `is_leaf` raises for a view of a weight that was made without gradients.
            if type(base) is nn.Parameter and base.dtype == view.dtype and not view.is_leaf:
                return self._graph.paths.get(id(base))
        return None

    @cached_property
    def _templates(self) -> dict[Hashable, str]:
        """The path of a `DTensor` for each sharding. A mesh cannot be created without communicating."""
        tensors = reversed(self._graph.by_kind[Kind.TENSOR].items())
        return {
            _identify_sharding(tensor): path
            for path, tensor in tensors
            # `empty_like` drops these placements.
            if is_dtensor(tensor) and not any(p.is_partial() for p in tensor.placements)
        }

    def _add_tensors(self, tensors: list[Tensor]) -> int | None:
        self._result.tensors += tensors
        return len(self._result.tensors) - 1 if tensors else None

    def _encode_items(self, items: Any, *, is_set: bool = False) -> Any:
        if isinstance(items, dict):
            return {
                "keys": self._encode_list(list(items), are_keys=True),
                "values": self._encode_list([*items.values()], names=items),
            }
        return self._encode_list(sorted(items, key=repr) if is_set else list(items), are_keys=is_set)

    def _encode_list(self, items: list[Any], *, are_keys: bool = False, names: Iterable[Any] = ()) -> list[Any]:
        is_flat = SCALAR_TYPES.issuperset(map(type, items))
        is_long = len(items) > (_MAX_SCALARS if is_flat else _MAX_ITEMS)
        if self.abridge and is_long and not functions.holds_handles(items):
            self._result.is_abridged = True
            if is_flat and not are_keys:  # Version 2 of the format does not depend on which items are shared.
                return [xxhash.xxh3_64_hexdigest(marshal.dumps(items, 2))]
            return [len(items), *self._encode_list(items[-_ABRIDGED_ITEMS:], are_keys=are_keys)]
        if are_keys:  # `id(parameter)` is a common key, and differs in another process.
            paths = self._graph.paths
            return [["id", paths[key]] if type(key) is int and key in paths else self._encode(key) for key in items]
        if is_flat:
            return items
        # A value of a dict needs its key if that may show that it is a credential.
        has_columns = len(items) > _MAX_ITEMS and str not in set(map(type, items)) and not has_secret_name(names)
        if has_columns and (node := self._encode_columns(items)):
            return [["columns", node]]
        return [self._encode(item) for item in items]

    def _encode_columns(self, items: list[Any]) -> list[Any] | None:
        columns = self._columns.setdefault(self._name, ColumnEncoder())
        known: list[Mapping[int, object]] = [self._graph.paths, self._labels, self._live]
        known += [each.numbers for each in self._columns.values()]
        return columns.encode(items, self._encode_without_contents, known)

    def _encode_without_contents(self, value: Any) -> Any:
        """Encode an immutable value, or an object that has a name already. Raises NotPlainError for any other."""
        kind, key = classify(value), id(value)
        has_path = key in self._graph.paths and self._owner is None
        is_new = key not in self._labels and not any(key in each.numbers for each in self._columns.values())
        if kind is Kind.TUPLE or (kind is not Kind.VALUE and is_new and not has_path):
            raise NotPlainError
        return self._encode(value)


def is_plain_object(value: object) -> bool:
    """Return whether the attributes of an object are all that it consists of."""
    cls: type = type(value)
    is_python = type(value).__new__ is object.__new__ or cls.__name__ == "SimpleNamespace"
    has_state = classify_type(cls) in (Kind.OBJECT, Kind.FOREIGN) or classify(value) is Kind.FOREIGN
    return is_python and has_state and not has_finalizer(cls)


def _read_state(value: Any) -> Any:
    """Return what an object gives to pickle. Raises EncodingError."""
    if has_native_state(type(value)) or is_image(type(value)):
        with suppress(Exception):  # A class may refuse with any error.
            return value.__getstate__()
    raise EncodingError(value)


def is_trained_leaf(tensor: Tensor) -> bool:
    """Return whether a copy of a tensor has to require gradients."""
    # A view of a weight that was made without gradients claims to require them, and its `is_leaf` may raise.
    return tensor.requires_grad and not getattr(get_base(tensor), "requires_grad", False) and tensor.is_leaf


def _identify_sharding(tensor: Any) -> Hashable:
    return tensor.device_mesh, tensor.placements, tensor.shape, type(get_local_tensor(tensor))


def _encode_value(value: Any) -> list[Any]:
    if isinstance(value, enum.Enum):
        return ["enum", name_class(type(value)), value.name]
    if isinstance(value, type):
        return ["class", name_class(value)]
    if get_package(type(value)) == "numpy":
        return _encode_numpy_value(value)
    if isinstance(value, datetime.date):
        return ["time" if isinstance(value, datetime.datetime) else "date", value.isoformat()]
    if isinstance(value, datetime.timedelta):
        return ["duration", value.days, value.seconds, value.microseconds]
    if isinstance(value, range):
        return ["range", value.start, value.stop, value.step]
    if isinstance(value, torch.device):
        place = describe_place(value)
        return ["device", value.type, *([place] if place > 1 else [])]
    if isinstance(value, bytes):
        return ["bytes", value.hex()]
    if tag := next((tag for cls, tag in _TEXT_TAGS.items() if isinstance(value, cls)), ""):
        return [tag, str(value)]
    raise EncodingError(value)


def _encode_numpy_value(value: Any) -> list[Any]:
    if not isinstance(value, sys.modules["numpy"].dtype):
        return ["number", value.dtype.str, value.tobytes().hex()]
    if value.kind in "VT":
        raise EncodingError(value)
    return ["array dtype", value.str]
