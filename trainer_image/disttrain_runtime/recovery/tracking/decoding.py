"""Rebuilds the values that `encoding` has described, in another process that runs the same script.

A node of the JSON is a scalar, or a list whose first item is a tag. `Decoder` has a function for each tag.

Unlike pickle, decoding imports nothing and calls no function that the data names, other than the
`__tensor_unflatten__` of a tensor class and the `__setstate__` of an extension module's class or of Pillow's image.
"""

from __future__ import annotations

import datetime
import inspect
import json
import logging
import sys
import threading
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from fractions import Fraction
from functools import partial
from pathlib import Path
from types import CellType, MappingProxyType, MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from disttrain_runtime.recovery.state.dtensors import describe_shard, get_local_tensor
from disttrain_runtime.recovery.state.rank_state import to_bytes
from disttrain_runtime.recovery.tracking import functions, holders, plain
from disttrain_runtime.recovery.tracking.classes import (
    has_finalizer,
    has_native_state,
    is_image,
    name_class,
    write_attributes,
)
from disttrain_runtime.recovery.tracking.columns import ColumnDecoder
from disttrain_runtime.recovery.tracking.credentials import decrypt_credentials
from disttrain_runtime.recovery.tracking.encoding import CREATED_RESOURCES, Encoded
from disttrain_runtime.recovery.tracking.graph import MISSING, ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import (
    Kind,
    classify_type,
    create_frozen,
    is_torch_helper,
    make_generator,
    replace_items,
)
from disttrain_runtime.recovery.tracking.outputs import Placeholder
from disttrain_runtime.recovery.tracking.storage import find_dtype, list_live_parts, make_view
from disttrain_runtime.serialization.parts import flatten_to_bytes
from disttrain_runtime.serialization.places import Place, find_device
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.torch_compat.optimizers import enable_step_hooks
from disttrain_runtime.torch_compat.tensors import wrap_shard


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
        self._homes: tuple[str, ...] = ()
        self.handles: dict[str, RemovableHandle] = defaultdict(lambda: RemovableHandle(OrderedDict()))
        self._columns: dict[str, ColumnDecoder] = {}
        self._sparse: list[tuple[Tensor, Callable[[], Tensor]]] = []
        """Each sparse tensor, and a function that builds it from its decoded indices and values."""

    def _build_decoders(self) -> dict[str, Callable[..., Any]]:
        graph, tensors = self._graph, self._tensors
        return {
            "missing": lambda: MISSING,
            "path": graph.objects.__getitem__,
            "id": lambda path: id(graph.objects[path]),
            "storage of": tensors.decode_anchored,
            "alias": lambda memory, *fields: tensors.decode_alias(self._decode(memory), *fields),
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
            "resource": lambda name: CREATED_RESOURCES[name](),
            "logger": logging.getLogger,
            "handle": self.handles.__getitem__,
            "output": self._decode_output,
            "duration": datetime.timedelta,
            "device": tensors.decode_device,
            "bytes": bytes.fromhex,
            "buffer": lambda index: to_bytes(tensors.saved[index]),
            "dtype": find_dtype,
            "file": Path,
            "tuple": self._decode_tuple,
            "proxy": self._decode_proxy,
            "new": self._decode_new,
            "live": self._live.__getitem__,
            "into": self._decode_into,
            "tensor": tensors.decode_tensor,
            "sparse": self._decode_sparse,
            "shard": tensors.decode_shard,
            "array": tensors.decode_array,
            "objects": self._decode_objects,
            "weak": self._decode_weak,
            "library function": lambda *name: self._require_allowed(functions.find_harmless(*name)),
            "class's function": lambda module, name: self._require_allowed(
                functions.find_at_home(module, name, self._homes)
            ),
            "signature": lambda parameters: _build_signature(self._decode(parameters)),
            "library method": lambda owner, name: self._require_allowed(
                functions.bind_library_method(self._decode(owner), name)
            ),
            "method": lambda function, owner: self._require_allowed(
                MethodType(self._decode(function), self._decode(owner))
            ),
            "partial": self._decode_partial,
            "generator": self._decode_generator,
        }

    def decode(self, name: str, encoded: Encoded) -> Any:
        """Return a value that shares no memory with `encoded`.

        Raises:
            LookupError: It refers to an object, a class or a shard that this process does not have.
        """
        self._name = name
        self._tensors = _TensorDecoder(self._graph, self._device, encoded.tensors)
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

    def rebuild_sparse(self) -> None:
        """Let the sparse tensors use their indices and values again, after these were moved into shared memory."""
        for tensor, build in self._sparse:
            tensor.data = build()

    def _decode(self, node: Any) -> Any:
        return self._decoders[node[0]](*node[1:]) if isinstance(node, list) else node

    def _decode_output(self, name: str, progress: int | str | None, path: str | None = None) -> Placeholder:
        self.has_outputs = True
        return Placeholder(name, progress, path)

    def _decode_holder(self, name: str, node: Any) -> Any:
        contents = self._decode(node)
        # A buffer with the credential of an earlier job is left out.
        return contents[0] if type(contents[0]) is Placeholder else holders.create(name, contents)

    def _decode_sparse(self, parts: Any, is_coalesced: bool) -> Tensor:
        arguments = self._decode(parts)
        build = partial(torch.sparse_coo_tensor, *arguments, is_coalesced=is_coalesced, check_invariants=False)
        self._sparse.append((tensor := build(), build))
        return tensor

    def _decode_table(self, parts: Any) -> Any:
        self.has_data = True
        return self._graph.tables.build(*self._decode(parts))

    def _decode_weak(self, target: Any, callback: Any) -> Any:
        target, callback = self._decode(target), self._decode(callback)
        if not plain.is_weak_callback(callback):
            raise LookupError("the callback of a weak reference")
        # A dead reference gets a target that is freed at once.
        return weakref.ref(set()) if target is None else weakref.ref(target, callback)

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
            self._labeled[label] = functions.create_function(
                module, name, list(map(self._find_cell, cells)), self._homes
            )
            functions.write_members(self._labeled[label], *self._decode_items(members))
        elif tag == "object":
            self._labeled[label] = self._create_object(fields[0])
            self._fill_object(self._labeled[label], fields[1])
        else:
            self._labeled[label] = self._decoders[tag](*fields)
        return self._labeled[label]

    def _fill_object(self, target: object, attributes: Any) -> None:
        outer, self._homes = self._homes, functions.list_homes(type(target))
        try:
            write_attributes(target, self._decode_items(attributes))
        finally:
            self._homes = outer

    def _require_allowed(self, function: Any) -> Any:
        if not functions.is_allowed(function, self._homes):
            raise functions.MissingFunctionError(type(function).__name__)
        return function

    def _find_cell(self, place: list[Any] | None) -> Any:
        if place is None:
            return CellType()
        return self._graph.scopes[place[0]].owner if len(place) == 1 else self._labeled[place[0]].__closure__[place[1]]

    def _decode_partial(self, parts: Any) -> Any:
        function, arguments, keywords, attributes = self._decode_items(parts)
        created = partial(self._require_allowed(function), *arguments, **keywords)
        vars(created).update(attributes)
        return created

    def _decode_into(self, name: str, tag: str, *fields: Any) -> Any:
        target = self._live.get(name)
        if tag == "native" or id(target) not in self._unfilled or name_class(type(target)) != fields[0]:
            return self._decode_new(tag, *fields)
        self._unfilled.remove(id(target))
        self._labeled[f"{self._name}#{self._num_labels}"] = target
        self._num_labels += 1
        if tag == "container":
            self._decode(fields[1])  # It may have a label.
            replace_items(target, self._decode_items(fields[2]))
        else:
            self._fill_object(target, fields[1])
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
        if classify_type(cls) is not Kind.FOREIGN or not (has_native_state(cls) or is_image(cls)):
            raise LookupError(name)
        created = cls.__new__(cls)
        created.__setstate__(self._decode(state))
        return created

    def _decode_tuple(self, name: str, items: Any) -> Any:
        return create_frozen(self._find_class(name), self._decode_items(items))

    def _decode_proxy(self, target: Any) -> Any:
        return MappingProxyType(self._decode(target))

    def _decode_objects(self, shape: list[int], items: Any) -> Any:
        return sys.modules["numpy"].fromiter(self._decode_items(items), object).reshape(shape)

    def _decode_generator(self, _name: str, place: Place, encoded_state: Any) -> Any:
        return make_generator(self._decode(encoded_state), self._tensors.find_device(place))

    def _find_class(self, name: str) -> Any:
        module, _, qualified_name = name.partition(":")
        found: Any = sys.modules.get(module)
        for part in qualified_name.split("."):
            found = getattr(found, "__dict__", {}).get(part)
        if isinstance(found, type):
            return found
        # A class that a function defines can be found only through another instance.
        return {name_class(type(value)): type(value) for value in self._graph.by_kind[Kind.OBJECT].values()}[name]


def _build_signature(parameters: list[tuple[str, Any, Any]]) -> inspect.Signature:
    return inspect.Signature([inspect.Parameter(name, kind, default=default) for name, kind, default in parameters])


class _TensorDecoder:
    """Creates the tensors and arrays of one value, on the devices of this process.

    Attributes:
        saved: The `Encoded.tensors` of the value.
    """

    def __init__(self, graph: ObjectGraph, device: torch.device, saved: Sequence[Tensor]) -> None:
        self._graph = graph
        self._device = device
        self.saved = saved

    def find_device(self, place: Place) -> torch.device:
        return find_device(place) if self._device.type != "cpu" else self._device

    def decode_device(self, name: str, place: Place = True) -> torch.device:
        return self.find_device(place) if name == self._device.type else torch.device(name)

    def decode_tensor(self, index: int | None, dtype: str, shape: list[int], place: Place, *flags: bool) -> Tensor:
        tensor = torch.empty(shape, dtype=find_dtype(dtype), device=self.find_device(place))
        return self._fill_tensor(tensor, index, *flags)

    def decode_anchored(self, path: str, index: int, layout: list[Any] | None = None) -> Tensor:
        """Return a view of the memory of a tensor or an array of the set-up."""
        part = list_live_parts(self._graph.objects[path])[index]
        if layout is None:
            return part.detach()
        part_stride, offset, dtype, shape, stride = layout
        if list(part.stride()) != part_stride:
            raise LookupError(path)
        return make_view(part, offset, find_dtype(dtype), shape, stride)

    def decode_alias(
        self, view: Tensor, is_conjugate: bool, template: str | None, base: str | None, *flags: bool
    ) -> Tensor:
        """Turn a result of `decode_anchored` into the kind of tensor that was encoded."""
        if base is not None and (parameter := self._graph.objects[base]).untyped_storage() is view.untyped_storage():
            with torch.enable_grad():
                view = torch.as_strided(parameter, view.shape, view.stride(), view.storage_offset())
                return view.conj() if is_conjugate else view
        view = view.conj() if is_conjugate else view
        if template is not None:
            view = wrap_shard(view, self._graph.objects[template])
        return self._fill_tensor(view, None, *flags)

    def decode_shard(self, index: int | None, dtype: str, path: str, shard: str, place: Place, *flags: bool) -> Tensor:
        template = self._graph.objects[path]
        if describe_shard(template) != shard:
            raise LookupError(shard)
        device = self.find_device(place)
        tensor = torch.empty_like(
            template, dtype=find_dtype(dtype), device=device, memory_format=torch.contiguous_format
        )
        return self._fill_tensor(tensor, index, *flags)

    def decode_array(self, index: int | None, dtype: str | list[Any], shape: list[int]) -> Any:
        data = view_bytes(self.saved[index]) if index is not None else b""
        numpy = sys.modules["numpy"]
        return numpy.frombuffer(data, numpy.lib.format.descr_to_dtype(dtype)).reshape(shape).copy()

    def _fill_tensor(self, tensor: Tensor, index: int | None, is_parameter: bool, is_trained: bool) -> Tensor:
        if index is not None:
            flatten_to_bytes(get_local_tensor(tensor)).copy_(flatten_to_bytes(self.saved[index]))
        return nn.Parameter(tensor, is_trained) if is_parameter else tensor.requires_grad_(is_trained)
