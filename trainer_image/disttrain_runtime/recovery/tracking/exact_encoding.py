"""Extends `encoding` and `decoding` to everything that `torch.save` keeps, for the state of optimizers.

A tensor is described as a view of a storage, so that its strides, its class and the memory that it shares survive.
`optimizers` and `optimizer_pieces` use this, because an optimizer's kernels may depend on all of these.
"""

from __future__ import annotations

import math
import sys
from bisect import bisect_left
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from functools import cache, cached_property
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from disttrain_runtime.recovery.state.dtensors import describe_shard, get_local_tensor, is_dtensor
from disttrain_runtime.recovery.tracking.contents import read_contents
from disttrain_runtime.recovery.tracking.decoding import Decoder
from disttrain_runtime.recovery.tracking.encoding import (
    Encoded,
    Encoder,
    EncodingError,
    is_plain_object,
    is_trained_leaf,
)
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES, Kind
from disttrain_runtime.recovery.tracking.storage import Anchors, find_dtype, make_view
from disttrain_runtime.serialization.parts import flatten_to_bytes, list_dense_parts
from disttrain_runtime.serialization.places import Place, describe_place
from disttrain_runtime.torch_compat.tensors import (
    DisableTorchFunctionSubclass,
    make_subclass,
    wrap_shard,
)

MIN_ADDRESS = 1 << 40
"""A smaller number may be a counter or a 32-bit seed."""
_PLACEMENTS = ("Shard", "Replicate", "Partial")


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

    That includes strides, shared memory, tensor subclasses and the plain objects of any library.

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
        if cls is Tensor and value.is_sparse:
            return super()._encode_tensor(value)
        with DisableTorchFunctionSubclass():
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
            is_trained = is_trained_leaf(value)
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
            "dtensor": self._decode_dtensor,
        }

    def _decode_storage(self, index: int, place: Place) -> Tensor:
        data, device = flatten_to_bytes(self._tensors.saved[index]), self._tensors.find_device(place)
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


def view_storage(storage: torch.UntypedStorage) -> Tensor:
    """Return all bytes of a storage as a uint8 tensor, without copying them."""
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def is_managed(value: object) -> bool:
    """Return whether a library has marked a tensor in memory of its own, as a paged optimizer does.

    CUDA's managed memory looks like the memory of the CPU. A copy of it is ordinary memory of the device.
    """
    return type(value) is Tensor and bool(vars(value)) and value.is_cpu and not value.untyped_storage().resizable()
