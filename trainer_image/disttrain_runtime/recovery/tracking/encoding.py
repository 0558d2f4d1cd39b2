"""Encodes values as JSON and tensors for another process that runs the same script.

An object that existed before training is named by its path. A newer one is described by its class and its contents.
A function is a name of code that the script has, and its variables. See `functions`.

Unlike pickle, decoding imports nothing and calls no function that the data names, other than the
`__tensor_unflatten__` of a tensor class and the `__setstate__` of an extension module's class or of Pillow's image.
"""

from __future__ import annotations

import datetime
import enum
import json
import logging
import marshal
import math
import sys
import threading
import weakref
from bisect import bisect_left
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from functools import cache, cached_property, partial
from itertools import islice
from pathlib import Path, PurePath
from types import CellType, FunctionType, MappingProxyType, MethodType
from typing import Any

import torch
import xxhash
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle
from typing_extensions import override

from disttrain_runtime.recovery.state.dtensors import describe_shard, get_local_tensor, is_dtensor
from disttrain_runtime.recovery.state.rank_state import from_bytes, to_bytes
from disttrain_runtime.recovery.tracking import functions, holders, plain, tables
from disttrain_runtime.recovery.tracking.classes import (
    get_package,
    has_finalizer,
    has_native_state,
    is_buffer,
    is_service,
    read_closure,
    write_attributes,
)
from disttrain_runtime.recovery.tracking.columns import ColumnDecoder, ColumnEncoder, NotPlainError
from disttrain_runtime.recovery.tracking.contents import read_contents
from disttrain_runtime.recovery.tracking.credentials import (
    decrypt_credentials,
    encrypt_credentials,
    has_secret_name,
    is_credential_in_bytes,
)
from disttrain_runtime.recovery.tracking.graph import MISSING, ObjectGraph, is_inside, is_script_function
from disttrain_runtime.recovery.tracking.kinds import (
    FROZEN_DICTS,
    SCALAR_TYPES,
    Kind,
    classify,
    classify_type,
    create_frozen,
    get_proxied,
    is_native_object,
    is_torch_helper,
    is_view_of_data,
    make_generator,
    replace_items,
)
from disttrain_runtime.recovery.tracking.outputs import Placeholder
from disttrain_runtime.recovery.tracking.positions import get_input_path, identify, is_input_file, read_progress
from disttrain_runtime.recovery.tracking.storage import Anchors, find_dtype, list_live_parts, make_view
from disttrain_runtime.recovery.tracking.watchers import list_parts
from disttrain_runtime.serialization.parts import flatten_to_bytes, list_dense_parts
from disttrain_runtime.serialization.places import Place, describe_place, find_device
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.torch_compat.optimizers import enable_step_hooks, has_step_wrapper
from disttrain_runtime.torch_compat.tensors import (
    DisableTorchFunctionSubclass,
    get_base,
    get_sparse_parts,
    make_subclass,
    wrap_shard,
)

_MAX_SCALARS = 2048
_MAX_ITEMS = 256
_ABRIDGED_ITEMS = 32
"""Where the time per step matters, a longer list of objects is represented by its length and its last items."""
MIN_ADDRESS = 1 << 40
"""A smaller number may be a counter or a 32-bit seed."""
_COPIED_KINDS = (Kind.CONTAINER, Kind.GENERATOR, Kind.OBJECT, Kind.FOREIGN)
_OMITTED_KINDS = (Kind.RESOURCE, Kind.OBJECT)
_TEXT_TAGS = {torch.dtype: "dtype", PurePath: "file", complex: "complex", Decimal: "Decimal", Fraction: "Fraction"}
_PLACEMENTS = ("Shard", "Replicate", "Partial")
_CREATED: dict[str, Callable[[], Any]] = {
    "lock": threading.Lock,
    "reentrant lock": threading.RLock,
    "stdout": lambda: sys.stdout,
    "stderr": lambda: sys.stderr,
}
"""The resources that any process can create, by their names in an encoding."""
_LOCK_NAMES = {type(_CREATED[name]()): name for name in ("lock", "reentrant lock")}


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
            return ["tuple", _name_class(type(value)), nodes]
        path, owner = self._graph.paths.get(id(value)), self._owner
        if path is not None and not (owner is not None and kind in _COPIED_KINDS and is_inside(path, [owner])):
            return ["path", path]
        if is_view_of_data(value):  # It has no label, because a cycle may lead to it before it can be created.
            return ["proxy", self._encode(get_proxied(value))]
        if type(value) is RemovableHandle and (hook := self._name_hook(value)):
            self._result.handles.add(hook)
            return ["handle", hook]
        return self._encode_unnamed(value, kind)

    def _encode_unnamed(self, value: Any, kind: Kind) -> list[Any]:
        if id(value) in self._labels:
            return ["label", self._labels[id(value)][0]]
        for owner, columns in self._columns.items():
            if (number := columns.numbers.get(id(value))) is not None:
                return ["item", owner, number]
        name = self._live.get(id(value))
        if name is not None and kind not in _COPIED_KINDS:
            return ["live", name]
        if tables.is_table(value):
            return self._encode_table(value)
        if kind is Kind.RESOURCE and plain.can_copy(value, self._is_known, self._graph.tables):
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
            return ["generator", _name_class(type(value)), place, self._encode(self._read(value))]
        if kind in (Kind.FUNCTION, Kind.CONTAINER):
            return self._encode_callable(value) if kind is Kind.FUNCTION else self._encode_container(value)
        if holders.is_copyable(value):
            if self.abridge and holders.is_large(value):
                self._result.is_abridged = True
                return ["holder", type(value).__name__]
            return ["holder", type(value).__name__, self._encode(holders.read(value))]
        if is_native_object(value) or (kind is Kind.FOREIGN and _is_image(type(value))):
            if self.abridge and _is_image(type(value)):
                self._result.is_abridged = True
                return ["native"]
            return ["native", _name_class(type(value)), self._encode(_read_state(value))]
        if kind in (Kind.OBJECT, Kind.FOREIGN) and not has_finalizer(type(value)):
            return ["object", _name_class(type(value)), self._encode_attributes(value, kind)]
        raise EncodingError(value)

    def _encode_container(self, value: Any) -> list[Any]:
        if functions.has_handles(value) and functions.is_hook_table(value):
            for hook in value.values():  # The script could not remove the copy of such a hook.
                if classify(hook) is Kind.FUNCTION and not self._graph.is_known(hook):
                    raise EncodingError(hook)
        option = value.default_factory if isinstance(value, defaultdict) else None
        option = self._encode(value.maxlen if isinstance(value, deque) else option)
        items = self._encode_items(self._read(value), is_set=isinstance(value, set))
        return ["container", _name_class(type(value)), option, items]

    def _encode_callable(self, value: Any) -> list[Any]:
        # Training does not depend on a service, so an edit of its functions must not make the state incomplete.
        if self._closures is None or self._is_service or not functions.is_allowed(value):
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
        if type(function) is not FunctionType or (code := closures.name_code(function)) is None:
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
            return self._encode_items(attributes)
        except EncodingError as error:
            # Another object with a file or a thread is taken for a resource, but these are known to hold state.
            has_data = not is_service(cls) and any(is_buffer(type(item)) for item in attributes.values())
            if error.is_resource and (has_data or kind is Kind.FOREIGN or issubclass(cls, Optimizer)):
                raise EncodingError(value) from None
            raise

    def _encode_tensor(self, value: Tensor) -> list[Any]:
        local = get_local_tensor(value)
        if type(local) not in (Tensor, nn.Parameter) or local.layout != torch.strided:
            raise EncodingError(value)
        flags = [isinstance(value, nn.Parameter), _is_trained_leaf(value)]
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


class Addresses:
    """Recognizes the result of `data_ptr`. As a key, it could stand for another tensor in another process."""

    def __init__(self, graph: ObjectGraph) -> None:
        self._graph = graph

    @cached_property
    def _ranges(self) -> list[tuple[int, int, str, int]]:
        return sorted(
            (part.data_ptr(), part.nbytes, path, index)
            for path, tensor in self._graph.by_kind[Kind.TENSOR].items()
            if self._graph.paths.get(id(tensor)) == path
            for index, part in enumerate(list_dense_parts(tensor))
            if type(part) is Tensor
        )

    def locate(self, value: object) -> tuple[str, int, int] | None:
        """Return the path of the tensor into which a value points, the index of its dense part, and the offset."""
        if type(value) is not int or value < MIN_ADDRESS or not (after := bisect_left(self._ranges, (value + 1,))):
            return None
        start, size, path, index = self._ranges[after - 1]
        return (path, index, value - start) if value < start + size else None


class ExactEncoder(Encoder):
    """Encodes live values with everything that `torch.save` keeps, for `ExactDecoder`.

    That includes strides, shared memory, tensor subclasses, sparse tensors and the plain objects of any library.

    Args:
        graph: The objects that the other process has too. A view of one of its tensors stays a view.
        modules: The names of the Python modules that the other process has imported when it decodes.
    """

    _MAX_HEX_BYTES = math.inf  # Each of its tensors is the memory of a live one.

    def __init__(self, graph: ObjectGraph, modules: Collection[str]) -> None:
        super().__init__(graph, read_contents, cache(lambda: Anchors(graph.objects, graph.by_kind[Kind.TENSOR])))
        self._modules = modules
        self._addresses = Addresses(graph)

    @cached_property
    def _meshes(self) -> dict[Hashable, str]:
        """The path of a `DTensor` for each mesh, and for each pair of a mesh and its placements."""
        meshes: dict[Hashable, str] = {}
        for path, tensor in self._graph.by_kind[Kind.TENSOR].items():
            if is_dtensor(tensor):
                meshes.setdefault(tensor.device_mesh, path)
                meshes.setdefault((tensor.device_mesh, tensor.placements), path)
        return meshes

    def forget_shared(self) -> None:
        """Let the next value be decoded without the earlier ones."""
        self._labels.clear()

    @override
    def _encode(self, value: Any) -> Any:
        if type(value) in SCALAR_TYPES:
            return ["address", *place] if (place := self._addresses.locate(value)) else value
        if id(value) not in self._graph.paths:
            cls = value if isinstance(value, type) else type(value)
            if cls.__module__ not in self._modules or "<locals>" in cls.__qualname__:
                raise EncodingError(value)
        return super()._encode(value)

    @override
    def _encode_list(self, items: list[Any], *, are_keys: bool = False, names: Iterable[Any] = ()) -> list[Any]:
        if {nn.Parameter}.issuperset(map(type, items)) and all(paths := [*map(self._graph.paths.get, map(id, items))]):
            return [["path", path] for path in paths]  # The parameters of a group are most of what has no plan.
        # Any number may be an ID or an address.
        return super()._encode_list(items, are_keys=True)

    @override
    def _encode_new(self, value: Any, kind: Kind) -> list[Any]:
        if isinstance(value, torch.UntypedStorage):
            data = view_storage(value)
            return ["storage", self._add_tensors([data]), describe_place(data.device)]
        if kind in (Kind.OBJECT, Kind.FOREIGN, Kind.RESOURCE):
            kind = Kind.OBJECT if is_plain_object(value) else Kind.RESOURCE
        if kind is Kind.CONTAINER and getattr(value, "__dict__", None):
            raise EncodingError(value)
        try:
            return super()._encode_new(value, kind)
        except (EncodingError, RecursionError):
            raise
        except Exception as error:  # A library's class can raise anything, and the other values are still needed.
            raise EncodingError(value) from error

    @override
    def _encode_tensor(self, value: Any) -> list[Any]:
        cls = type(value)
        if is_dtensor(value):
            return self._encode_dtensor(value)
        if hasattr(value, "__tensor_flatten__"):
            names, context = value.__tensor_flatten__()
            inner = {name: getattr(value, name) for name in names}
            return ["wrapper", self._encode(cls), self._encode((inner, context, value.shape, value.stride()))]
        with DisableTorchFunctionSubclass():
            if value.layout is torch.sparse_coo and cls is Tensor:
                return ["sparse", self._encode((*get_sparse_parts(value), value.shape)), value.is_coalesced()]
            is_odd = value.is_quantized or value.is_nested or value.is_meta or value.is_neg()
            if is_odd or value.layout is not torch.strided or cls.__torch_dispatch__ is not Tensor.__torch_dispatch__:
                raise EncodingError(value)
            storage = value.untyped_storage()
            if value.numel() and not storage.nbytes():  # FSDP has freed its memory.
                raise EncodingError(value)
            view = self._encode_anchored(value if cls in (Tensor, nn.Parameter) else value.as_subclass(Tensor))
            if view is not None:
                memory, offset = view, 0
            else:
                memory, offset = self._encode(storage), value.storage_offset() * value.element_size()
            layout = [offset, str(value.dtype), list(value.shape), list(value.stride()), value.is_conj()]
            is_trained = _is_trained_leaf(value)
        if is_managed(value):
            return ["managed", ["view", memory, layout, self._encode(cls), is_trained, []]]
        return ["view", memory, layout, self._encode(cls), is_trained, self._encode_items(vars(value))]

    def _encode_dtensor(self, value: Any) -> list[Any]:
        """Refer to a tensor with the same mesh, because a mesh cannot be created without communicating."""
        placements: list[Any] | None = None
        if (path := self._meshes.get((value.device_mesh, value.placements))) is None:
            path = self._meshes.get(value.device_mesh)
            placements = [
                [type(p).__name__, getattr(p, "dim", getattr(p, "reduce_op", None))] for p in value.placements
            ]
            if path is None or any(name not in _PLACEMENTS for name, _ in placements):
                raise EncodingError(value)
        layout = [list(value.shape), list(value.stride()), describe_shard(value)]
        return ["dtensor", self._encode(get_local_tensor(value)), path, placements, *layout]


def view_storage(storage: torch.UntypedStorage) -> Tensor:
    """Return all bytes of a storage as a uint8 tensor, without copying them."""
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def is_plain_object(value: object) -> bool:
    """Return whether the attributes of an object are all that it consists of."""
    cls: type = type(value)
    is_python = type(value).__new__ is object.__new__ or cls.__name__ == "SimpleNamespace"
    has_state = classify_type(cls) in (Kind.OBJECT, Kind.FOREIGN) or classify(value) is Kind.FOREIGN
    return is_python and has_state and not has_finalizer(cls)


def is_managed(value: object) -> bool:
    """Return whether a library has marked a tensor in memory of its own, as a paged optimizer does.

    CUDA's managed memory looks like the memory of the CPU. A copy of it is ordinary memory of the device.
    """
    return type(value) is Tensor and bool(vars(value)) and value.is_cpu and not value.untyped_storage().resizable()


def _is_image(cls: type) -> bool:
    """Return whether a class is Pillow's. The `__setstate__` of just any Python class could run what the data says."""
    return get_package(cls) == "PIL" and issubclass(cls, getattr(sys.modules.get("PIL.Image"), "Image", ()))


def _read_state(value: Any) -> Any:
    """Return what an object gives to pickle. Raises EncodingError."""
    if has_native_state(type(value)) or _is_image(type(value)):
        with suppress(Exception):  # A class may refuse with any error.
            return value.__getstate__()
    raise EncodingError(value)


def _is_trained_leaf(tensor: Tensor) -> bool:
    # A view of a weight that was made without gradients claims to require them, and its `is_leaf` may raise.
    return tensor.requires_grad and not getattr(get_base(tensor), "requires_grad", False) and tensor.is_leaf


def _identify_sharding(tensor: Any) -> Hashable:
    return tensor.device_mesh, tensor.placements, tensor.shape, type(get_local_tensor(tensor))


def _encode_value(value: Any) -> list[Any]:
    if isinstance(value, enum.Enum):
        return ["enum", _name_class(type(value)), value.name]
    if isinstance(value, type):
        return ["class", _name_class(value)]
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


def _name_class(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


class Decoder:
    """Decodes the values of one `Encoder`, in the same order. Tensors return to their GPUs, unless `device` is the CPU.

    The `live` objects get their contents in place, unless `is_trial` is set.

    Attributes:
        has_outputs: Whether the last value has a `Placeholder`.
        has_data: Whether it has a new dataset or sampler.
        handles: The handles that decoding has created, by the names of their hooks. They remove nothing yet.
    """

    def __init__(
        self,
        graph: ObjectGraph,
        device: torch.device,
        live: Mapping[str, object] | None = None,
        *,
        is_trial: bool = False,
    ) -> None:
        self._live = live or {}
        self._unfilled = set() if is_trial else {id(value) for value in self._live.values()} - graph.paths.keys()
        self._graph = graph
        self._device = device
        self._labeled: dict[str, Any] = {}
        self.handles: dict[str, RemovableHandle] = defaultdict(lambda: RemovableHandle(OrderedDict()))
        self._columns: dict[str, ColumnDecoder] = {}

    def _build_decoders(self) -> dict[str, Callable[..., Any]]:
        graph = self._graph
        return {
            "missing": lambda: MISSING,
            "path": graph.objects.__getitem__,
            "id": lambda path: id(graph.objects[path]),
            "storage of": self._decode_anchored,
            "alias": self._decode_alias,
            "array alias": lambda view: self._decode(view).numpy(),
            "label": self._decode_label,
            "item": lambda name, number: self._columns[name].objects[number],
            "class": self._find_class,
            "enum": lambda name, member: self._find_class(name).__members__[member],
            "number": lambda dtype, data: sys.modules["numpy"].frombuffer(bytes.fromhex(data), dtype)[0],
            "array dtype": lambda name: sys.modules["numpy"].dtype(name),
            "native": self._decode_native,
            "table": self._decode_table,
            "holder": self._decode_holder,
            "range": range,
            "time": datetime.datetime.fromisoformat,
            "date": datetime.date.fromisoformat,
            **{cls.__name__: cls for cls in (complex, Decimal, Fraction)},
            "resource": lambda name: _CREATED[name](),
            "logger": logging.getLogger,
            "handle": self.handles.__getitem__,
            "output": self._decode_output,
            "duration": datetime.timedelta,
            "device": self._decode_device,
            "bytes": bytes.fromhex,
            "buffer": lambda index: to_bytes(self._tensors[index]),
            "dtype": find_dtype,
            "file": Path,
            "tuple": self._decode_tuple,
            "proxy": self._decode_proxy,
            "new": self._decode_new,
            "live": self._live.__getitem__,
            "into": self._decode_into,
            "tensor": self._decode_tensor,
            "shard": self._decode_shard,
            "array": self._decode_array,
            "objects": self._decode_objects,
            "weak": self._decode_weak,
            "library function": lambda *name: _require_allowed(functions.find_harmless(*name)),
            "library method": lambda owner, name: _require_allowed(
                functions.bind_library_method(self._decode(owner), name)
            ),
            "method": lambda function, owner: _require_allowed(MethodType(self._decode(function), self._decode(owner))),
            "partial": self._decode_partial,
            "generator": self._decode_generator,
        }

    def decode(self, name: str, encoded: Encoded) -> Any:
        """Return a value that shares no memory with `encoded`.

        Raises:
            LookupError: It refers to an object, a class or a shard that this process does not have.
        """
        self._name = name
        self._tensors = encoded.tensors
        self._num_labels = 0
        self._columns[name] = ColumnDecoder()
        self.has_outputs = self.has_data = False
        self._decoders = self._build_decoders()
        try:
            return self._decode(json.loads(decrypt_credentials(encoded.text, name)))
        finally:
            del self._decoders  # They refer to this object, so the decoded tensors would wait for a collection.

    def list_data(self) -> list[Any]:
        """Return the datasets and samplers that decoding has created."""
        return list(filter(plain.is_data, self._labeled.values()))

    def list_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that decoding has created, by their labels."""
        return {label: value for label, value in self._labeled.items() if issubclass(type(value), Tensor)}

    def _decode(self, node: Any) -> Any:
        return self._decoders[node[0]](*node[1:]) if isinstance(node, list) else node

    def _find_device(self, place: Place) -> torch.device:
        return find_device(place) if self._device.type != "cpu" else self._device

    def _decode_device(self, name: str, place: Place = True) -> torch.device:
        return self._find_device(place) if name == self._device.type else torch.device(name)

    def _decode_output(self, name: str, progress: int | str | None, path: str | None = None) -> Placeholder:
        self.has_outputs = True
        return Placeholder(name, progress, path)

    def _decode_holder(self, name: str, node: Any) -> Any:
        contents = self._decode(node)
        # A buffer with the credential of an earlier job is left out.
        return contents[0] if type(contents[0]) is Placeholder else holders.create(name, contents)

    def _decode_table(self, parts: Any) -> Any:
        self.has_data = True
        return self._graph.tables.build(*self._decode(parts))

    def _decode_weak(self, target: Any, callback: Any) -> Any:
        target, callback = self._decode(target), self._decode(callback)
        if not plain.is_weak_callback(callback):
            raise LookupError("the callback of a weak reference")
        return weakref.ref(target, callback)

    def _decode_label(self, label: str) -> Any:
        self.has_data |= plain.is_data(self._labeled[label])
        return self._labeled[label]

    def _decode_items(self, items: Any) -> Any:
        if isinstance(items, dict):
            return dict(zip(self._decode_items(items["keys"]), self._decode_items(items["values"]), strict=True))
        if len(items) == 1 and isinstance(items[0], list) and items[0][0] == "columns":
            return self._columns[self._name].decode(items[0][1], self._decode)
        return [self._decode(item) for item in items]

    def _decode_new(self, tag: str, *fields: Any) -> Any:
        label = f"{self._name}#{self._num_labels}"
        self._num_labels += 1
        if tag == "container":
            self._labeled[label] = self._create_container(fields[0], self._decode(fields[1]))
            replace_items(self._labeled[label], self._decode_items(fields[2]))
            if functions.is_hook_table(self._labeled[label]):
                functions.reserve_hook_ids(self._labeled[label])
        elif tag == "function":
            module, name, cells, members = fields
            self._labeled[label] = functions.create_function(module, name, list(map(self._find_cell, cells)))
            functions.write_members(self._labeled[label], *self._decode_items(members))
        elif tag == "object":
            self._labeled[label] = self._create_object(fields[0])
            write_attributes(self._labeled[label], self._decode_items(fields[1]))
        else:
            self._labeled[label] = self._decoders[tag](*fields)
        return self._labeled[label]

    def _find_cell(self, place: list[Any] | None) -> Any:
        if place is None:
            return CellType()
        return self._graph.scopes[place[0]].owner if len(place) == 1 else self._labeled[place[0]].__closure__[place[1]]

    def _decode_partial(self, parts: Any) -> Any:
        function, arguments, keywords, attributes = self._decode_items(parts)
        created = partial(_require_allowed(function), *arguments, **keywords)
        vars(created).update(attributes)
        return created

    def _decode_into(self, name: str, tag: str, *fields: Any) -> Any:
        target = self._live.get(name)
        if tag == "native" or id(target) not in self._unfilled or _name_class(type(target)) != fields[0]:
            return self._decode_new(tag, *fields)
        self._unfilled.remove(id(target))
        self._labeled[f"{self._name}#{self._num_labels}"] = target
        self._num_labels += 1
        if tag == "container":
            self._decode(fields[1])  # It may have a label.
            replace_items(target, self._decode_items(fields[2]))
        else:
            write_attributes(target, self._decode_items(fields[1]))
        return target

    def _create_container(self, name: str, option: Any) -> Any:
        cls = self._find_class(name)
        base: Any = next(b for b in (defaultdict, OrderedDict, dict, deque, list, set) if issubclass(cls, b))
        container = base.__new__(cls)
        base.__init__(container, *{defaultdict: (option,), deque: ((), option)}.get(base, ()))
        return container

    def _create_object(self, name: str) -> Any:
        cls = self._find_class(name)
        if plain.is_thread_local(cls):
            return threading.local.__new__(cls)
        is_state = classify_type(cls) in (Kind.OBJECT, Kind.FOREIGN) or is_torch_helper(cls)
        if not (is_state or plain.is_plain_class(cls)) or has_finalizer(cls):
            raise LookupError(name)
        created = cls() if name == "types:SimpleNamespace" else object.__new__(cls)
        self.has_data |= plain.is_data(created)
        if issubclass(cls, Optimizer):
            enable_step_hooks(created)
        return created

    def _decode_native(self, name: str, state: Any) -> Any:
        cls = self._find_class(name)
        if classify_type(cls) is not Kind.FOREIGN or not (has_native_state(cls) or _is_image(cls)):
            raise LookupError(name)
        created = cls.__new__(cls)
        created.__setstate__(self._decode(state))
        return created

    def _decode_tuple(self, name: str, items: Any) -> Any:
        return create_frozen(self._find_class(name), self._decode_items(items))

    def _decode_proxy(self, target: Any) -> Any:
        return MappingProxyType(self._decode(target))

    def _decode_tensor(self, index: int | None, dtype: str, shape: list[int], place: Place, *flags: bool) -> Tensor:
        tensor = torch.empty(shape, dtype=find_dtype(dtype), device=self._find_device(place))
        return self._fill_tensor(tensor, index, *flags)

    def _decode_anchored(self, path: str, index: int, layout: list[Any] | None = None) -> Tensor:
        part = list_live_parts(self._graph.objects[path])[index]
        if layout is None:
            return part.detach()
        part_stride, offset, dtype, shape, stride = layout
        if list(part.stride()) != part_stride:
            raise LookupError(path)
        return make_view(part, offset, find_dtype(dtype), shape, stride)

    def _decode_alias(
        self, memory: Any, is_conjugate: bool, template: str | None, base: str | None, *flags: bool
    ) -> Tensor:
        view: Tensor = self._decode(memory)
        if base is not None and (parameter := self._graph.objects[base]).untyped_storage() is view.untyped_storage():
            with torch.enable_grad():
                view = torch.as_strided(parameter, view.shape, view.stride(), view.storage_offset())
                return view.conj() if is_conjugate else view
        view = view.conj() if is_conjugate else view
        if template is not None:
            view = wrap_shard(view, self._graph.objects[template])
        return self._fill_tensor(view, None, *flags)

    def _decode_shard(self, index: int | None, dtype: str, path: str, shard: str, place: Place, *flags: bool) -> Tensor:
        template = self._graph.objects[path]
        if describe_shard(template) != shard:
            raise LookupError(shard)
        device = self._find_device(place)
        tensor = torch.empty_like(
            template, dtype=find_dtype(dtype), device=device, memory_format=torch.contiguous_format
        )
        return self._fill_tensor(tensor, index, *flags)

    def _fill_tensor(self, tensor: Tensor, index: int | None, is_parameter: bool, is_trained: bool) -> Tensor:
        if index is not None:
            flatten_to_bytes(get_local_tensor(tensor)).copy_(flatten_to_bytes(self._tensors[index]))
        return nn.Parameter(tensor, is_trained) if is_parameter else tensor.requires_grad_(is_trained)

    def _decode_array(self, index: int | None, dtype: str | list[Any], shape: list[int]) -> Any:
        data = view_bytes(self._tensors[index]) if index is not None else b""
        numpy = sys.modules["numpy"]
        return numpy.frombuffer(data, numpy.lib.format.descr_to_dtype(dtype)).reshape(shape).copy()

    def _decode_objects(self, shape: list[int], items: Any) -> Any:
        return sys.modules["numpy"].fromiter(self._decode_items(items), object).reshape(shape)

    def _decode_generator(self, _name: str, place: Place, encoded_state: Any) -> Any:
        return make_generator(self._decode(encoded_state), self._find_device(place))

    def _find_class(self, name: str) -> Any:
        module, _, qualified_name = name.partition(":")
        found: Any = sys.modules.get(module)
        for part in qualified_name.split("."):
            found = getattr(found, "__dict__", {}).get(part)
        if isinstance(found, type):
            return found
        # A class that a function defines can be found only through another instance.
        return {_name_class(type(value)): type(value) for value in self._graph.by_kind[Kind.OBJECT].values()}[name]


def _require_allowed(function: Any) -> Any:
    if not functions.is_allowed(function):
        raise functions.MissingFunctionError(type(function).__name__)
    return function


class ExactDecoder(Decoder):
    """Decodes the values of one `ExactEncoder`, in the same order. For a test, managed memory can stay on the host."""

    def __init__(self, graph: ObjectGraph, device: torch.device, *, moves_managed: bool = True) -> None:
        super().__init__(graph, device)
        self._managed_device = device if moves_managed else torch.device("cpu")
        self._storages: Sequence[Tensor] = ()

    def decode_into(self, name: str, encoded: Encoded, storages: Sequence[Tensor]) -> Any:
        """Do as `decode`, but write into existing memory, which has the bytes of each tensor of `encoded` in order."""
        self._storages = storages
        try:
            return self.decode(name, encoded)
        finally:
            self._storages = ()

    @override
    def _build_decoders(self) -> dict[str, Callable[..., Any]]:
        graph = self._graph
        return super()._build_decoders() | {
            "storage": self._decode_storage,
            "address": lambda path, index, offset: list_dense_parts(graph.objects[path])[index].data_ptr() + offset,
            "view": self._decode_view,
            "managed": lambda view: self._decode(view).to(self._managed_device),
            "wrapper": lambda cls, arguments: self._decode(cls).__tensor_unflatten__(*self._decode(arguments)),
            "sparse": lambda parts, is_coalesced: torch.sparse_coo_tensor(
                *self._decode(parts), is_coalesced=is_coalesced, check_invariants=False
            ),
            "dtensor": self._decode_dtensor,
        }

    def _decode_storage(self, index: int, place: Place) -> Tensor:
        data, device = flatten_to_bytes(self._tensors[index]), self._find_device(place)
        if self._storages and self._storages[index].device == device:
            return self._storages[index].copy_(data)
        return data.to(device, copy=True)

    def _decode_view(self, memory: Any, layout: list[Any], name: Any, is_trained: bool, attributes: Any) -> Tensor:
        base, cls = self._decode(memory), self._decode(name)
        offset, dtype, shape, stride, is_conjugate = layout
        tensor = make_view(base, offset, find_dtype(dtype), shape, stride)
        tensor = tensor.conj() if is_conjugate else tensor
        tensor = tensor.requires_grad_(is_trained) if cls is Tensor else make_subclass(cls, tensor, is_trained)
        vars(tensor).update(self._decode_items(attributes))
        return tensor

    def _decode_dtensor(
        self, encoded: Any, path: str, placements: Any, shape: list[int], stride: list[int], shard: str
    ) -> Tensor:
        local, template = self._decode(encoded), self._graph.objects[path]
        module = sys.modules["torch.distributed.tensor"]
        if placements is not None:
            classes = {name: getattr(module, name) for name in _PLACEMENTS}
            placements = [classes[name]() if option is None else classes[name](option) for name, option in placements]
        like = module.DTensor.from_local(
            torch.empty(local.shape, dtype=local.dtype, device="meta"),
            template.device_mesh,
            placements or template.placements,
            shape=torch.Size(shape),
            stride=tuple(stride),
        )
        if describe_shard(like) != shard:
            raise LookupError(shard)
        return wrap_shard(local, like)
