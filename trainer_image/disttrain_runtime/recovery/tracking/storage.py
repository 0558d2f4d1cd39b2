"""Lets tensors that shared memory share it again in another process.

    if self.shards is None:  # Only the first step does this.
        self.shards = self.flat_weights.chunk(world_size)

A view that lies inside a tensor of the set-up, its *anchor*, is encoded as a reference without any values. All other
tensors are loaded as copies, by the client, `OptimizerState` or the tracker. `SharedStorage` then moves the copies
into common storage again, whoever has loaded them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from disttrain_runtime.recovery.state.dtensors import get_local_tensor, list_local_tensors
from disttrain_runtime.recovery.tracking.classes import find_instances
from disttrain_runtime.serialization.parts import list_dense_parts
from disttrain_runtime.torch_compat.tensors import get_base, get_version, has_storage, wrap_shard

_PLAIN_TENSORS = frozenset({Tensor, nn.Parameter})
_ALIGNMENT = 512
"""A tensor keeps its address modulo this many bytes, because a kernel's rounding may depend on that."""


class Extent(NamedTuple):
    """The address of a tensor's first byte, and the address after its last byte."""

    device: int
    start: int
    end: int

    def contains(self, other: Extent) -> bool:
        return self.device == other.device and self.start <= other.start and other.end <= self.end


def is_ordinary(value: Any) -> bool:
    """Return whether a value is a strided tensor of no special class."""
    return type(value) in _PLAIN_TENSORS and has_storage(value) and not (value.is_nested or value.is_quantized)


def locate_memory(value: Any) -> Extent | None:
    """Return the memory of an ordinary tensor, or None if it has none."""
    if not is_ordinary(value) or value.is_meta or not value.numel() or not value.untyped_storage().nbytes():
        return None
    size = value.nbytes
    if not value.is_contiguous():
        size = value.element_size() * (1 + sum((n - 1) * s for n, s in zip(value.shape, value.stride(), strict=True)))
    return Extent(value.get_device(), value.data_ptr(), value.data_ptr() + size)


def list_live_parts(value: Any) -> list[Tensor]:
    """Return the dense parts of a tensor, or a tensor in the memory of a NumPy array if torch supports the array."""
    if isinstance(value, Tensor):
        return list_dense_parts(value)
    with suppress(TypeError, ValueError):
        return [torch.from_numpy(value)] if value.flags.writeable else []
    return []


def make_view(base: Tensor, offset: int, dtype: torch.dtype, shape: Sequence[int], stride: Sequence[int]) -> Tensor:
    """Return a tensor that starts `offset` bytes after `base`. Raises LookupError unless it fits into its storage."""
    storage = base.untyped_storage()
    first, remainder = divmod(_get_offset(base) + offset, dtype.itemsize)
    last = first + sum((n - 1) * s for n, s in zip(shape, stride, strict=True))
    if first < 0 or remainder or (all(shape) and (last + 1) * dtype.itemsize > storage.nbytes()):
        raise LookupError("the storage is too small")  # `set_` would enlarge it.
    if dtype == base.dtype:  # This view shares the version counter, which the tracker watches.
        return base.detach().as_strided(shape, stride, first).detach()
    return torch.empty(0, dtype=dtype, device=base.device).set_(storage, first, shape, stride)


def list_gaps(tensor: Tensor, covered: Sequence[Extent]) -> list[Tensor] | None:
    """Return views of a tensor's bytes outside the sorted extents, or None if it touches none of them."""
    if (extent := locate_memory(tensor)) is None:
        return []
    inside = [other for other in covered if other.start < extent.end and extent.start < other.end]
    gaps, position = [], extent.start
    for _, start, end in (*inside, extent._replace(start=extent.end)):
        if position < start:
            gaps.append(make_view(tensor, position - extent.start, torch.uint8, [start - position], [1]))
        position = max(position, end)
    return gaps if inside else None


def _get_offset(tensor: Tensor) -> int:
    return int(tensor.storage_offset()) * tensor.element_size()


class Anchor(NamedTuple):
    """The dense part of a set-up's tensor that has a view's values, and the view's offset in bytes from that part."""

    path: str
    part: int
    offset: int
    stride: tuple[int, ...]
    """The strides of the part. The offset means nothing with other strides."""
    is_whole: bool
    """Whether the view has the very layout of the part."""


class Anchors:
    """Finds a view's anchor among the tensors and arrays at `paths`. It holds no reference to their memory."""

    def __init__(self, objects: Mapping[str, Any], paths: Iterable[str]) -> None:
        self._objects = objects
        self._places: dict[Extent, tuple[str, int]] = {}
        dense = []
        for path in paths:
            for index, part in enumerate(list_live_parts(objects[path])):
                if extent := locate_memory(part):
                    self._places.setdefault(extent, (path, index))
                    if _is_dense(part, extent):
                        dense.append(extent)
        self._outermost: list[Extent] = []
        for extent in sorted(dense, key=lambda each: (each.device, each.start, -each.end)):
            if not self._outermost or not self._outermost[-1].contains(extent):
                self._outermost.append(extent)

    def find(self, view: Tensor) -> Anchor | None:
        """Return the anchor that holds every byte of a view."""
        if (extent := locate_memory(view)) is None or view.is_neg():
            return None
        after = bisect_right(self._outermost, (extent.device, extent.start + 1))
        for outer in (extent, *self._outermost[after - 1 : after]):
            if outer not in self._places or not outer.contains(extent):
                continue
            path, index = self._places[outer]
            for part in list_live_parts(self._objects[path])[index : index + 1]:
                layouts = {(t.data_ptr(), t.dtype, t.shape, t.stride()) for t in (view, part)}
                if locate_memory(part) == outer and (len(layouts) == 1 or _is_dense(part, outer)):
                    return Anchor(path, index, extent.start - outer.start, part.stride(), len(layouts) == 1)
        return None


def _is_dense(tensor: Tensor, extent: Extent) -> bool:
    return tensor.nbytes == extent.end - extent.start


class _Member(NamedTuple):
    """One of the tensors in a storage.

    Attributes:
        attribute: If not empty, the member is this attribute of the named tensor, such as `grad`. Its values are not
            saved, and a new process may not have it yet.
        offset: Its position in the storage, in bytes.
        is_fixed: Whether it is still where the set-up has put it.
    """

    name: str
    attribute: str
    offset: int
    dtype: str
    shape: list[int]
    stride: list[int]
    is_fixed: bool

    @property
    def end(self) -> int:
        """The position after its last byte."""
        last = sum((n - 1) * s for n, s in zip(self.shape, self.stride, strict=True))
        return self.offset + (last + 1) * find_dtype(self.dtype).itemsize


class SharedStorage:
    """Records which tensors training has put into the same storage, and repeats that in another process.

    In its methods, `created` has the tensors that a load creates, by names that are the same in both processes.

    Args:
        list_initial: Returns the tensors that the set-up has built, by name.
    """

    def __init__(self, list_initial: Callable[[], Mapping[str, Tensor]]) -> None:
        self._list_initial = list_initial
        self._extents = {key: locate_memory(tensor) for key, tensor in self._list_tensors({}).items()}
        self._versions: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """The number of writes by the set-up to each storage of the process, whether or not a root leads to it."""
        for tensor in [each for each in find_instances(Tensor) if type(each) in _PLAIN_TENSORS]:
            with suppress(RuntimeError):  # Sparse tensors have no storage, and inference tensors have no counter.
                storage = tensor.untyped_storage()
                self._versions[storage] = max(get_version(tensor), self._versions.get(storage, 0))

    def _list_tensors(self, created: Mapping[str, Tensor]) -> dict[tuple[str, str], Tensor]:
        initial = {id(tensor): (name, tensor) for name, tensor in reversed(list(self._list_initial().items()))}
        tensors = {}
        for name, tensor in (*initial.values(), *created.items()):
            tensors[name, ""] = tensor
            if isinstance(tensor, nn.Parameter):
                attributes = (("grad", tensor.grad), *vars(tensor).items())
                tensors |= {(name, key): v for key, v in attributes if isinstance(v, Tensor) and key[0] != "_"}
        return {key: local for key, tensor in tensors.items() if is_ordinary(local := get_local_tensor(tensor))}

    def _group(self, created: Mapping[str, Tensor]) -> dict[Any, dict[tuple[str, str], Tensor]]:
        groups: dict[Any, dict[tuple[str, str], Tensor]] = defaultdict(dict)
        for key, tensor in self._list_tensors(created).items():
            if not (tensor.is_conj() or tensor.is_neg()):  # The copy of such a view has other bytes than its storage.
                groups[tensor.untyped_storage()][key] = tensor
        return groups

    def _may_share(self, created: Mapping[str, Tensor]) -> bool:
        """Return False if each saved tensor is alone in its storage, as in most programs."""
        saved = [*self._list_initial().values(), *created.values()]
        owners = [each for each in saved if type(each) is not Tensor and isinstance(each, nn.Parameter)]
        attached = [each.grad for each in owners]
        attached += [table[key] for table in map(vars, owners) for key in table if key[0] != "_"]
        storages = _list_storages(saved)
        return len(distinct := set(storages)) < len(storages) or not distinct.isdisjoint(_list_storages(attached))

    def describe(self, created: Mapping[str, Tensor], tracked: Collection[str]) -> list[Any]:
        """Return the size and the members of each shared storage as JSON values. `tracked` has the tracker's names."""
        described: list[Any] = []
        if not self._may_share(created):
            return described
        for storage, tensors in self._group(created).items():
            if len(tensors) < 2:
                continue
            extents = {key: extent for key, tensor in tensors.items() if (extent := locate_memory(tensor))}
            saved = [extent for (_, attribute), extent in extents.items() if not attribute]
            extents = {k: e for k, e in extents.items() if not k[1] or any(_has_overlap([e, s]) for s in saved)}
            fixed = {key for key, extent in extents.items() if self._extents.get(key) == extent}
            # Weights that a framework only keeps side by side, as cuDNN does, are left to that framework.
            is_needed = any(name in tracked for name, _ in extents) or _has_overlap(extents.values())
            if is_needed and len(extents) > max(len(fixed), 1):
                members = [
                    _Member(*key, _get_offset(t), str(t.dtype), list(t.shape), list(t.stride()), key in fixed)
                    for key, t in tensors.items()
                    if key in extents
                ]
                described.append([storage.nbytes(), members])
        return described

    def find_stray_views(
        self, views: Mapping[str, Tensor], list_others: Callable[[], Mapping[str, Tensor]]
    ) -> list[str]:
        """Return the names of views into a tensor that the set-up has built, training writes to, and no root leads to.

        Args:
            views: The tensors to test.
            list_others: Returns the other created tensors. Their owners may load them in place.
        """
        written = {
            name: view.untyped_storage()
            for name, view in views.items()
            if is_ordinary(view) and get_base(view) is not None and not view.is_inference()
            if get_version(view) > self._versions.get(view.untyped_storage(), get_version(view))
        }
        known = self._group(list_others()) if written else {}
        return [name for name, storage in written.items() if storage not in known]

    def restore(self, described: Sequence[Any], list_created: Callable[[], Mapping[str, Tensor]]) -> list[str]:
        """Apply the result of `describe` to loaded tensors, and return the names of the tensors for which it fails."""
        groups = [(size, [_Member(*fields) for fields in members]) for size, members in described]
        if not groups:
            return []
        named = {**self._list_initial(), **list_created()}
        for size, members in groups:
            if not _is_shared(members, named):
                with suppress(LookupError, RuntimeError, TypeError, ValueError):  # The test below reports it.
                    self._share(size, members, named)
        named |= list_created()  # A state dict may have returned a temporary alias instead of the tensor itself.
        failed = [members for _, members in groups if not _is_shared(members, named)]
        return [member.name for members in failed for member in members if not member.is_fixed]

    def _share(self, size: int, members: Sequence[_Member], named: Mapping[str, Tensor]) -> None:
        found = [(member, _get_tensor(member, named)) for member in members]
        present = [(member, tensor) for member, tensor in found if tensor is not None]
        if any(tensor is None and not member.attribute for member, tensor in found):
            raise LookupError("a tensor is missing")
        if any((str(t.dtype), list(t.shape), t.device) != (m.dtype, m.shape, present[0][1].device) for m, t in present):
            raise ValueError("a tensor has another layout")
        base, start = self._choose_storage(size, members, present)
        views = [make_view(base, m.offset - start, find_dtype(m.dtype), m.shape, m.stride) for m in members]
        moves = [
            (member, tensor, view)
            for (member, tensor), view in zip(found, views, strict=True)
            if tensor is None or (tensor.data_ptr(), tensor.stride()) != (view.data_ptr(), view.stride())
        ]
        if any(tensor is not None and tensor.untyped_storage() is base.untyped_storage() for _, tensor, _ in moves):
            raise ValueError("the storage has another layout")
        for member, tensor, view in moves:
            if tensor is None:
                _attach_view(named[member.name], member.attribute, view)
                continue
            if not member.attribute:
                # An expanded dimension cannot be written to.
                distinct = tuple(slice(None if step else 1) for step in member.stride)
                view.data[distinct].copy_(tensor.detach()[distinct])
            tensor.data = view

    def _choose_storage(
        self, size: int, members: Sequence[_Member], present: Sequence[tuple[_Member, Tensor]]
    ) -> tuple[Tensor, int]:
        """Return a tensor in the storage that the members will share, and the offset that its start stands for."""
        # Objects that no root leads to may also use a storage of the set-up.
        for member, tensor in sorted(present, key=lambda pair: pair[1].untyped_storage() not in self._versions):
            is_alike = (tensor.untyped_storage().nbytes(), _get_offset(tensor)) == (size, member.offset)
            if (member.is_fixed or is_alike) and list(tensor.stride()) == member.stride:
                return tensor, member.offset
        start = min(member.offset for member in members) // _ALIGNMENT * _ALIGNMENT
        # The members may be a few rows of a dataset that is mapped from a file and does not fit into memory.
        end = min(size, max(member.end for member in members) + _ALIGNMENT)
        return torch.zeros(end - start, dtype=torch.uint8, device=present[0][1].device), start


def _list_storages(values: Iterable[Any]) -> list[torch.UntypedStorage]:
    tensors = [each for each in list_local_tensors(values) if type(each) in _PLAIN_TENSORS]
    return list(map(Tensor.untyped_storage, filter(has_storage, tensors)))


def _has_overlap(extents: Iterable[Extent]) -> bool:
    return any(second.start < first.end for first, second in pairwise(sorted(extents)))


def _get_tensor(member: _Member, named: Mapping[str, Tensor]) -> Tensor | None:
    owner = named.get(member.name)
    tensor = get_local_tensor(getattr(owner, member.attribute, None) if member.attribute else owner)
    return tensor if is_ordinary(tensor) else None


def _attach_view(parameter: Tensor, attribute: str, view: Tensor) -> None:
    if attribute == "grad" and get_local_tensor(parameter) is not parameter:
        view = wrap_shard(view, parameter)
    setattr(parameter, attribute, view)


def _is_shared(members: Sequence[_Member], named: Mapping[str, Tensor]) -> bool:
    """Return whether tensors have the recorded distances from each other, and the recorded strides."""
    starts = set()
    for member in members:
        if (tensor := _get_tensor(member, named)) is None:
            return False
        starts.add((tensor.data_ptr() - member.offset, list(tensor.stride()) == member.stride))
    return len(starts) == 1


def find_dtype(name: str) -> torch.dtype:
    """Invert `str(dtype)`. Raises LookupError."""
    dtype = vars(torch)[name.removeprefix("torch.")]
    if not isinstance(dtype, torch.dtype):
        raise LookupError(name)
    return dtype
