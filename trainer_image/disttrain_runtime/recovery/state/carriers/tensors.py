"""`Tensors` carries the tensors and arrays of the set-up that training changes in place, other than the weights."""

from __future__ import annotations

import functools
import json
from bisect import insort
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from disttrain_runtime.recovery.state.carriers.base import Carrier, Decode, raise_if_lost
from disttrain_runtime.recovery.state.dtensors import describe_shard, get_local_tensor
from disttrain_runtime.recovery.tracking import storage
from disttrain_runtime.recovery.tracking.contents import copy_values, count_bytes, read_contents, write_contents
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder, EncodingError
from disttrain_runtime.recovery.tracking.graph import ObjectGraph, is_inside
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type
from disttrain_runtime.recovery.tracking.mapped import is_mapped, is_read_only
from disttrain_runtime.recovery.tracking.watchers import ConstantWatcher, list_addresses
from disttrain_runtime.serialization.digests import SMALL_BYTES
from disttrain_runtime.serialization.parts import flatten_to_bytes, list_dense_parts
from disttrain_runtime.torch_compat.modules import get_buffer_table, get_parameter_table
from disttrain_runtime.torch_compat.zero import get_partition

LARGE_BYTES = 256 * 1024 * 1024
"""A larger array, or tensor outside a module, is probably data, so it is read only once for each save."""


class Tensors(Carrier):
    """Takes the path of a tensor or an array, and loads it in place.

    Args:
        graph: The objects of the set-up.
        parameters: The parameters of the models by their paths.
        external: The trained parameters outside the models, which are entries from the start.
        list_weights: Returns the paths of the tensors that the client loads.

    Attributes:
        constants: Watches the tensors and arrays that have not changed.
        sampled: The paths of the tensors of which it reads only a few elements.
    """

    def __init__(
        self,
        graph: ObjectGraph,
        parameters: Mapping[str, Tensor],
        external: Iterable[Tensor],
        list_weights: Callable[[], Collection[str]],
    ) -> None:
        super().__init__(graph)
        self._parameters = parameters
        self._list_weights = list_weights
        self.changed = {graph.paths[id(parameter)] for parameter in external}
        self._anchors: tuple[list[int], storage.Anchors] | None = None
        self._movable: list[Tensor] = []
        """The tensors whose addresses show whether `_anchors` is out of date."""
        skipped = {*parameters, *self.changed, *self._watch_gaps()}
        values = graph.by_kind[Kind.TENSOR] | graph.by_kind[Kind.ARRAY]
        values = {path: value for path, value in values.items() if path not in skipped and _has_own_values(value)}
        modules = graph.list_modules().values()
        tables: list[Mapping[str, Any]] = [*map(get_parameter_table, modules), *map(get_buffer_table, modules)]
        members = {id(tensor) for table in tables for tensor in table.values()}
        large = {path for path, v in values.items() if id(v) not in members and count_bytes(v) > LARGE_BYTES}
        shapes = {each.shape for each in parameters.values() if large and not nn.parameter.is_lazy(each)}
        arrays = large & graph.by_kind[Kind.ARRAY].keys()
        large = {path for path in large if path in arrays or values[path].shape not in shapes}
        # The file of a mapped array is its state, or training cannot change it.
        for path in [path for path in arrays if is_read_only(values[path]) or is_mapped(values[path])]:
            del values[path]
        self.sampled = {path for path in large - arrays if is_mapped(values[path])}
        self.constants = ConstantWatcher(values, large, self.sampled)
        self._initial = {path: copy_values(v) for path, v in values.items() if count_bytes(v) <= SMALL_BYTES}

    def _watch_gaps(self) -> set[str]:
        """Return the paths of the tensors that overlap the weights, and watch the bytes that they have besides."""
        extents: dict[int, list[storage.Extent]] = defaultdict(list)
        for part in (part for weight in self._parameters.values() for part in list_dense_parts(weight)):
            if extent := storage.locate_memory(part):
                insort(extents[part.untyped_storage().data_ptr()], extent)
        overlapping = set()
        watched: dict[str, Tensor] = {}
        for path, tensor in self._graph.by_kind[Kind.TENSOR].items():
            if path in self._parameters:
                continue
            for part in filter(storage.is_ordinary, list_dense_parts(tensor)):
                covered = extents.get(part.untyped_storage().data_ptr())
                if covered and (gaps := storage.list_gaps(part, covered)) is not None:
                    overlapping.add(path)
                    watched |= {f"{path}#{index}": gap for index, gap in enumerate(gaps)}
        self._gaps = ConstantWatcher(watched)
        return overlapping

    def find_anchors(self) -> storage.Anchors:
        """Return the tensors and arrays whose values a load restores. The script may have assigned to their `.data`."""
        addresses = list_addresses(self._movable)
        if self._anchors is None or addresses != self._anchors[0]:
            tensors = {**self._parameters, **self.list_initial()}
            watched = self.constants.checksums.keys() | self.changed
            arrays = [p for p, v in self._graph.by_kind[Kind.ARRAY].items() if v.nbytes <= LARGE_BYTES or p in watched]
            self._movable = [tensor for tensor in tensors.values() if storage.is_ordinary(get_local_tensor(tensor))]
            self._anchors = list_addresses(self._movable), storage.Anchors(self._graph.objects, [*tensors, *arrays])
        return self._anchors[1]

    def list_initial(self) -> dict[str, Tensor]:
        """Return the tensors of the set-up by their paths, without the parameters that ZeRO-3 gathers and frees."""
        return {path: v for path, v in self._graph.by_kind[Kind.TENSOR].items() if get_partition(v) is None}

    @override
    def takes(self, key: str) -> bool:
        kind = classify_type(type(self._graph.objects.get(key)))
        return kind in (Kind.TENSOR, Kind.ARRAY) and key not in self._graph.object_arrays

    @override
    def find_changes(self, *, is_full: bool, is_deep: bool) -> None:
        changed = self.constants.find_changed(is_full=is_full, is_deep=is_deep)
        if is_full:  # A flat buffer may hold other state beside the weights.
            changed += [name.rpartition("#")[0] for name in self._gaps.find_changed(is_full=True)]
        self.changed.update(changed)
        for path in self._initial.keys() & changed:
            self._mark_changed(path, self._initial.pop(path))

    def forget_unreachable(self, reachable: ObjectGraph, owners: Collection[str]) -> None:
        """Drop the constants that a new walk has not reached, unless they are inside one of `owners`."""
        graph = self._graph
        replaced = [path for path in self.constants.checksums if id(graph.objects[path]) not in reachable.paths]
        if not (replaced := [path for path in replaced if not is_inside(path, owners)]):
            return
        # An anchor is needed as long as its views are, and they hold its memory anyway.
        anchors = storage.Anchors(graph.objects, replaced)
        values = (reachable.by_kind[Kind.TENSOR] | reachable.by_kind[Kind.ARRAY]).values()
        used = {found.path for v in values for part in storage.list_live_parts(v) if (found := anchors.find(part))}
        replaced = [path for path in replaced if path not in used]
        self._anchors, self._movable = None, []
        self.constants.remove(replaced)
        for path in replaced:
            graph.remove(path)
            self._initial.pop(path, None)

    @override
    def read(self, key: str, encoder: Encoder) -> Encoded | None:
        if isinstance(value := self.get_value(key), Tensor):
            parts = list_dense_parts(value)
            layout = _format_layout(*[(part.dtype, part.shape) for part in parts])
            return Encoded(f"{layout}@{shard}" if (shard := describe_shard(value)) else layout, parts)
        try:
            return encoder.encode_copy(key, read_contents(value))
        except EncodingError as error:
            raise_if_lost(value, error, is_script=True)
        return None

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        self.write_constant(key, encoded, decode)
        self.changed.add(key)
        self._initial.pop(key, None)

    def write_constant(self, key: str, encoded: Encoded, decode: Decode) -> None:
        """Do as `write` for a value that the other process's set-up has computed. Call `accept` afterward."""
        if not isinstance(target := self.get_value(key), Tensor):
            write_contents(target, decode(key, encoded))
            return
        layout, _, shard = encoded.text.partition("@")
        if shard != describe_shard(target):
            raise ValueError("this rank has another shard")
        parts = []
        for (dtype, *shape), data in zip(json.loads(layout), encoded.tensors, strict=True):
            data = flatten_to_bytes(data)
            aligned = data.clone() if data.storage_offset() else data
            parts.append(aligned.view(storage.find_dtype(dtype)).view(shape))
        write_contents(target, parts)

    def accept(self, constants: Collection[str]) -> None:
        """Take the values after a load as the initial ones."""
        self.constants.remove(self.changed)
        self.constants.accept(constants)
        for path in self._initial.keys() & self.constants.checksums.keys():
            self._initial[path] = copy_values(self._graph.objects[path])

    @override
    def reset(self) -> None:
        for path in self._undo.keys() - self._list_weights():
            write_contents(self._graph.objects[path], self._undo[path])


def _has_own_values(value: Any) -> bool:
    return get_partition(value) is None if isinstance(value, Tensor) else value.dtype.kind not in "OT"


@functools.lru_cache(maxsize=1024)
def _format_layout(*parts: tuple[torch.dtype, torch.Size]) -> str:
    return json.dumps([[str(dtype), *shape] for dtype, shape in parts])
