"""`StateTracker`: finds the state that training changes, and encodes and loads it. It never communicates.

An entry is a variable that was assigned to, or an object that was changed in place, since the tracker was created. Only
entries are copied, sent and saved, because another process gets everything else by running the script.
"""

from __future__ import annotations

import functools
import json
import operator
import re
import sys
from bisect import insort
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.dtensors import describe_shard, get_local_tensor
from disttrain_runtime.recovery.tracking import holders, kinds, outputs, positions, storage
from disttrain_runtime.recovery.tracking.adapters import (
    ExternalParameters,
    Modes,
    StateDict,
    get_ignored_state,
    get_registered_state,
    has_own_state_dict,
    needs_state_dict,
)
from disttrain_runtime.recovery.tracking.classes import (
    is_buffer,
    is_remote,
    is_service,
    read_attributes,
)
from disttrain_runtime.recovery.tracking.clocks import ClockChange, describe_clock
from disttrain_runtime.recovery.tracking.contents import copy_values, count_bytes, read_contents, write_contents
from disttrain_runtime.recovery.tracking.encoding import (
    Decoder,
    Encoded,
    Encoder,
    EncodingError,
    read_native_state,
)
from disttrain_runtime.recovery.tracking.graph import (
    BASE_ATTRIBUTES,
    MISSING,
    ObjectGraph,
    Scope,
    count_hooks,
    is_inside,
    is_script_function,
)
from disttrain_runtime.recovery.tracking.hooks import HookWatcher
from disttrain_runtime.recovery.tracking.items import NestedItems
from disttrain_runtime.recovery.tracking.kinds import Kind, classify
from disttrain_runtime.recovery.tracking.mapped import is_mapped, is_read_only
from disttrain_runtime.recovery.tracking.other_optimizers import OtherOptimizers
from disttrain_runtime.recovery.tracking.schedules import describe_schedule
from disttrain_runtime.recovery.tracking.watchers import (
    ConstantWatcher,
    ItemWatcher,
    VariableWatcher,
    have_same_items,
    list_addresses,
)
from disttrain_runtime.serialization.digests import SMALL_BYTES, compute_checksums, summarize_names
from disttrain_runtime.serialization.parts import flatten_to_bytes, list_dense_parts
from disttrain_runtime.system.lookups import allow_changes, reusable
from disttrain_runtime.torch_compat.ddp import list_communication_hooks, list_hook_states
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters
from disttrain_runtime.torch_compat.model_plan import list_model_members
from disttrain_runtime.torch_compat.modules import get_buffer_table, get_parameter_table
from disttrain_runtime.torch_compat.optimizers import HAS_STEPPED, list_hook_tables
from disttrain_runtime.torch_compat.zero import get_partition

Losses = dict[str, Deviation]
"""The kind of each loss, by a noun phrase that describes it."""
MODES = "training modes"
LOST_SET_UP = _HOOKS, _PARAMETERS, _REPLACED = "the hooks of", "the added parameters", "the replacement of"
"""How some descriptions of `list_untracked` begin. A state dict cannot restore these."""
LARGE_BYTES = 256 * 1024 * 1024
"""A larger array, or tensor outside a module, is probably data, so it is read only once for each save."""
_SEPARATOR = "="
"""Joins a scope and a variable in the key of an entry."""
_HANDLE_NAMES = ("fd", "fileno", "pid", "handle")
"""A library's integer with such a name means something else in another process."""
_STATE_DICT = ".state_dict()"
"""Follows the path of an object in the key of its own state dict."""
_ITEMS = ".items()"
"""Follows the path of a large container in the key of its `NestedItems`."""
POSITION = ".tell()"
"""Follows the path of a file or an iterator in the key of its position."""
_CONTENTS = ".contents()"
"""Follows the path of an object of `holders` in the key of its contents."""
_OPENED = ".open()" + POSITION
"""Follows the key of a variable with an input that training has opened, in the key of that file's name and position."""
_OTHER_OPTIMIZERS = "the other optimizers"
_UNENTERED = "the further objects of libraries"
_LARGE_NATIVE_BYTES = 4 * 1024 * 1024
"""A larger object of an extension module is likewise read only for a save."""
_RANDOM_NAME = re.compile(r"Random|R[nN][gG]|^(Bit)?Generator$|^(PCG64|MT19937|Philox|SFC64)|SeedSequence")
_OPTIMIZER_INTERNALS = ("state", "param_groups", "defaults", "step", HAS_STEPPED)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateRoots:
    """Where the training state of a program can be found.

    Attributes:
        models: The modules whose parameters and persistent buffers the client itself saves and loads, by name.
        objects: Further objects to search, by names that are the same in every process.
        get_optimizers: Returns the optimizers whose state dicts the client itself saves and loads.
        get_schedulers: Returns the schedulers whose state dicts the client itself saves and loads.
        get_wrappers: Returns the DDP wrappers, other than the ones in `models` and `excluded`.
        get_partitions: Returns the tensors that the client saves and loads in place of a model's parameters, such as
            the master weights of ZeRO, or None.
        excluded: Objects that the client restores, such as a scheduler or the data. They are not entered.
        ignored: Attributes that the client restores, by the name of their owner in `models` or `objects`.
        is_sharded: Whether the ranks hold different parts of the models or of the optimizers.
        is_opaque: Whether the models are not entered, because a wrapper such as FSDP1 replaces their parameters.
        has_modes: Whether `module.training` and `requires_grad` are part of the state.
        finds_optimizers: Whether any other optimizer of the process is part of the state once it has stepped.
        is_restored: Returns whether the client restores an iterator.
        is_overwritten: Returns whether the next step assigns to a variable of a frame before it reads that.
        get_live: Returns objects that each process creates during training and must keep, such as one with a thread,
            by names that are the same in every process. Their contents are loaded in place.
        track_loaders: Returns further objects to search, given the data loaders that were found, by their paths.
        is_tracked: Whether `models` and the optimizers are given. Otherwise the client saves all of its state,
            and sets `is_opaque`.
        omits_frozen: Whether snapshots may leave out frozen weights, for which tracking must precede the restore.
        read_state: Returns nested state that the client itself saves and loads, so that it is only
            compared. A difference under the key "model" rejects the source of the state.
        describe_layout: Returns the settings that the result of `read_state` depends on, such as the partition of the
            model.
    """

    models: Mapping[str, nn.Module]
    objects: Mapping[str, object] = field(default_factory=dict)
    get_optimizers: Callable[[], Sequence[Optimizer]] = tuple
    get_schedulers: Callable[[], Sequence[object]] = tuple
    get_wrappers: Callable[[], Sequence[object]] = tuple
    get_partitions: Callable[[nn.Module], Mapping[str, Tensor] | None] = lambda _: None
    excluded: Mapping[str, object] = field(default_factory=dict)
    ignored: Mapping[str, Collection[str]] = field(default_factory=dict)
    is_sharded: bool = False
    is_opaque: bool = False
    has_modes: bool = True
    finds_optimizers: bool = False
    is_restored: Callable[[object], bool] = lambda _: False
    is_overwritten: Callable[[str], bool] = lambda _: False
    get_live: Callable[[], Mapping[str, object]] = dict
    track_loaders: Callable[[Mapping[str, Any]], Mapping[str, object]] = lambda _: {}
    is_tracked: bool = True
    omits_frozen: bool = True
    read_state: Callable[[], Mapping[str, Any]] = dict
    describe_layout: Callable[[], str] = str

    def list_communication_hooks(self) -> list[tuple[Any, Any]]:
        """Return each communication hook of DDP with its state."""
        return list_communication_hooks([*self.models.values(), *self.excluded.values(), *self.get_wrappers()])

    @reusable
    def list_weights(self) -> dict[str, Tensor]:
        """Return the parameters, under FSDP2 the sharded ones, and the persistent buffers. No hook runs."""
        weights: dict[str, Tensor] = {}
        for name, model in self.models.items():
            partitions = {f"{name}.{key}": value for key, value in (self.get_partitions(model) or {}).items()}
            weights.update(partitions or list_sharded_parameters(model, name))
            for path, key, buffer in list_model_members(model).list_persistent_buffers():
                weights[f"{name}.{path}.{key}" if path else f"{name}.{key}"] = buffer
        return weights


def build_graph(roots: StateRoots) -> ObjectGraph:
    """Return the objects that are reachable from the roots or that the script has registered."""
    graph = _walk_roots(roots)
    graph.add_rest()
    return graph


def _walk_roots(roots: StateRoots) -> ObjectGraph:
    registered = get_registered_state()
    excluded = {**roots.excluded, "torch.default_generator": torch.default_generator}
    if (numpy_random := sys.modules.get("numpy.random")) is not None:  # The client restores the global generators.
        excluded["numpy.random"] = getattr(numpy_random.get_state, "__self__", None)
    excluded |= {f"{name}.owner": value.owner for name, value in registered.items() if isinstance(value, StateDict)}
    excluded |= {f"ignored[{index}]": value for index, value in enumerate(get_ignored_state())}
    ignored = dict(roots.ignored)
    late: dict[str, object] = {}
    optimizers = list(roots.get_optimizers())
    for index, optimizer in enumerate(optimizers):  # A wrapper adds the optimizers inside it to this list.
        name = f"optimizers[{index}]"
        optimizers += [v for v in vars(optimizer).values() if isinstance(v, Optimizer) and v not in optimizers]
        tables = list_hook_tables(optimizer)
        hooks = [hook for key in tables for hook in vars(optimizer)[key].values() if is_script_function(hook)]
        late[f"{name}.hooks"] = tuple(hooks)
        ignored[name] = (*_OPTIMIZER_INTERNALS, *tables)
        (late if kinds.is_script_module(type(optimizer).__module__) else excluded)[name] = optimizer
    if roots.is_opaque:
        excluded |= {path: m for name, model in roots.models.items() for path, m in model.named_modules(prefix=name)}
        excluded |= roots.list_weights()
    partitioned = {name: model for name, model in roots.models.items() if roots.get_partitions(model)}
    parameters = {path: p for name, model in partitioned.items() for path, p in model.named_parameters(name)}
    excluded |= {f"{path}.ds_tensor": get_partition(parameter) for path, parameter in parameters.items()}
    graph = ObjectGraph(excluded, ignored)
    graph.add({**roots.models, **roots.objects, **late})
    graph.add(registered)
    hooks = roots.list_communication_hooks()
    graph.add({f"the communication hook {index}": hook for index, hook in enumerate(hooks)})
    # TorchScript keeps the weights outside its attributes.
    graph.add(replace(roots, get_partitions=lambda _: None).list_weights())
    return graph


class StateTracker:
    """Tracks the objects that are reachable from some roots. Create it when they are set up, before the first step.

    Attributes:
        constants: Watches the tensors and arrays that have not changed.
        clock: Describes the clock of this process, for `convert_clocks` in another.
    """

    def __init__(self, roots: StateRoots, device: torch.device, optimizer_ids: Collection[int] = ()) -> None:
        """Start tracking.

        `optimizer_ids` has the optimizers inside the roots' optimizers, which are copied with them.
        """
        self.roots = roots
        self._device = device
        self._graph = _walk_roots(roots)
        self._add_loaders()
        self._entries: dict[str, tuple[Scope, str] | None] = {}
        """The scope and the name of each variable, or None for an object whose key is its path."""
        self._resource_reviews: dict[tuple[Scope, str], int] = {}
        """The review in which each variable was last given a resource."""
        self._opened_resources: set[tuple[Scope, str]] = set()
        """The resources of the variables that do not get a new one before each review."""
        self._wrapper_attributes = {id(v): set(dir(v)) for v in roots.excluded.values() if isinstance(v, nn.Module)}
        """The initial attributes of each module that is not entered, such as DDP's wrapper."""
        self._step = self._num_reviews = self._num_known_entries = 0
        self._reset_objects: dict[str, Any] = {}
        self._reset_variables: dict[str, Any] = {}
        """The initial values of the variables that have changed before the first step, to which `load` returns."""
        self._new_optimizers: set[int] = set()
        """The IDs of the optimizers that training has created and that the last `encode` has copied."""
        self._other_optimizers: OtherOptimizers | None = None
        if roots.finds_optimizers and not roots.is_opaque:
            self._other_optimizers = OtherOptimizers(self._graph.paths, optimizer_ids)
            if not self._other_optimizers.is_empty:
                self._graph.add({_OTHER_OPTIMIZERS: self._other_optimizers})
        known = self._add_parameters()
        self._graph.add_rest()
        self._add_loaders()  # The classes may hold further ones.
        self._watch_tensors(known)
        self._watch_containers()
        self._watch_objects()
        self._watch_positions()
        self._set_up = self._describe_set_up()
        self.clock = describe_clock(item for variables in self._seen.values() for item in variables.items())

    def _add_loaders(self) -> None:
        resources = self._graph.by_kind[Kind.RESOURCE].items()
        self._graph.add(self.roots.track_loaders({path: v for path, v in resources if issubclass(type(v), DataLoader)}))

    def _add_parameters(self) -> set[int]:
        """Add the parameters that only the optimizers hold, and return the IDs of those that the client restores."""
        graph, roots = self._graph, self.roots
        parameters = [] if roots.is_opaque else _list_parameters(roots.models.values())
        self._parameters = {graph.paths[id(parameter)]: parameter for parameter in parameters}
        restored = _list_parameters(value for value in roots.excluded.values() if isinstance(value, nn.Module))
        restored += [part for model in roots.models.values() for part in (roots.get_partitions(model) or {}).values()]
        known = {*map(id, parameters), *map(id, restored)}
        groups = [] if roots.is_opaque else [g for o in roots.get_optimizers() for g in o.param_groups]
        if external := [p for group in groups for p in group["params"] if id(p) not in known]:
            adapter = ExternalParameters(external, roots.get_optimizers)
            graph.add(
                {"parameters outside the model": tuple(external), "the optimizer state outside the model": adapter}
            )
            self._entries |= {graph.paths[id(parameter)]: None for parameter in external}
        return known

    def _watch_tensors(self, known: Collection[int]) -> None:
        graph, roots, weights = self._graph, self.roots, self._parameters
        parameters = [] if roots.is_opaque else _list_parameters(roots.models.values())
        self._weight_names = set() if roots.is_opaque else set(roots.list_weights())
        self._anchors: tuple[list[int], storage.Anchors] | None = None
        self._movable: list[Tensor] = []
        """The tensors whose addresses show whether `_anchors` is out of date."""
        own = [value for value in graph.by_kind[Kind.OBJECT].values() if isinstance(value, Optimizer)]
        if auxiliary := [p for o in own for group in o.param_groups for p in group["params"] if id(p) not in known]:
            graph.add({"the gradients outside the model": ExternalParameters(auxiliary, tuple)})
        modules = list(graph.list_modules().values())
        if roots.has_modes:
            graph.add({MODES: Modes(modules, parameters)})
        self._entries |= dict.fromkeys([*graph.by_kind[Kind.ADAPTER], *graph.by_kind[Kind.GENERATOR]])
        members = {
            id(t)
            for module in modules
            for t in (*get_parameter_table(module).values(), *get_buffer_table(module).values())
        }
        overlapping = self._watch_gaps()
        values = {
            path: value
            for path, value in (graph.by_kind[Kind.TENSOR] | graph.by_kind[Kind.ARRAY]).items()
            if path not in weights and path not in self._entries and path not in overlapping and _has_own_values(value)
        }
        large = {path for path, v in values.items() if id(v) not in members and count_bytes(v) > LARGE_BYTES}
        shapes = {parameter.shape for parameter in parameters if large and not nn.parameter.is_lazy(parameter)}
        arrays = large & graph.by_kind[Kind.ARRAY].keys()
        large = {path for path in large if path in arrays or values[path].shape not in shapes}
        # The file of a mapped array is its state, or training cannot change it.
        for path in [path for path in arrays if is_read_only(values[path]) or is_mapped(values[path])]:
            del values[path]
        self._sampled = {path for path in large - arrays if is_mapped(values[path])}
        self.constants = ConstantWatcher(values, large, self._sampled)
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

    def _find_anchors(self) -> storage.Anchors:
        """Return the tensors and arrays whose values a load restores. The script may have assigned to their `.data`."""
        addresses = list_addresses(self._movable)
        if self._anchors is None or addresses != self._anchors[0]:
            tensors = self._parameters | self.list_initial_tensors()
            watched = self.constants.checksums.keys() | self._entries.keys()
            arrays = [p for p, v in self._graph.by_kind[Kind.ARRAY].items() if v.nbytes <= LARGE_BYTES or p in watched]
            self._movable = [tensor for tensor in tensors.values() if storage.is_ordinary(get_local_tensor(tensor))]
            self._anchors = list_addresses(self._movable), storage.Anchors(self._graph.objects, [*tensors, *arrays])
        return self._anchors[1]

    def list_initial_tensors(self) -> dict[str, Tensor]:
        """Return the tensors of the set-up by their paths, without the parameters that ZeRO-3 gathers and frees."""
        return {path: v for path, v in self._graph.by_kind[Kind.TENSOR].items() if get_partition(v) is None}

    def _watch_containers(self) -> None:
        graph = self._graph
        containers = graph.by_kind[Kind.CONTAINER]
        self._seen = {path: scope.read() for path, scope in graph.scopes.items()}
        self._initial |= {path: kinds.copy_items(container) for path, container in containers.items()}
        self._polled = {path for path, scope in graph.scopes.items() if scope.names is not None}
        """The scopes that are compared one by one, because they are no dicts or change in most steps."""
        tables = {path: scope.owner for path, scope in graph.scopes.items() if scope.names is None}
        skipped = dict.fromkeys(graph.list_modules(), BASE_ATTRIBUTES)
        self._variables = VariableWatcher(tables, skipped)
        self._items = ItemWatcher({path: value for path, value in containers.items() if path not in graph.data})
        self._nested: dict[str, NestedItems] = {}
        large = {path: graph.objects[path] for path in sorted(graph.data)} | {_UNENTERED: graph.unentered}
        known = graph.paths.keys() - set(map(id, graph.unentered))
        for path, items in large.items():
            if not isinstance(items, set | frozenset):  # The order of a set differs between processes.
                nested = NestedItems(kinds.list_values(items), known)
                if not nested.is_empty:
                    self._nested[path] = nested

    def _watch_objects(self) -> None:
        graph = self._graph
        wrappers = {path: value for path, value in self.roots.excluded.items() if isinstance(value, nn.Module)}
        list_optimizers = functools.partial(_name_optimizers, self.roots)
        self._hooks = HookWatcher({**wrappers, **graph.list_modules()}, self._parameters, list_optimizers)
        objects = graph.by_kind[Kind.OBJECT].items()
        self._stateful = {path: value for path, value in objects if has_own_state_dict(type(value))}
        self._covered: list[str] = []
        """The objects whose state dicts the last `encode` has copied. Nothing inside them is reported."""
        native = {path: value for path, value in graph.by_kind[Kind.FOREIGN].items() if kinds.is_native_object(value)}
        self._native = {path: found for path, value in native.items() if (found := self._checksum_native(value))}
        self._changed_native: set[str] = set()

    def _checksum_native(self, value: object) -> tuple[int, str] | None:
        """Return the size and a checksum of the state of an extension module's object, if that can be read."""
        with suppress(EncodingError):
            encoded = Encoder(self._graph, read_contents).encode("", read_native_state(value))
            return encoded.nbytes, f"{hash(encoded.text)} {compute_checksums([encoded.tensors])}"
        return None

    def _watch_positions(self) -> None:
        graph = self._graph
        files = {path: value for path, value in graph.by_kind[Kind.RESOURCE].items() if positions.is_input_file(value)}
        readers = files | graph.by_kind[Kind.ITERATOR]
        self._progress = {path: positions.read_progress(value) for path, value in readers.items()}
        """How far each file and iterator had been read before training."""
        is_in_library = functools.partial(is_inside, paths=graph.by_kind[Kind.FOREIGN])
        self._holders = holders.HolderWatcher(graph.by_kind[Kind.RESOURCE], is_in_library)

    def _describe_set_up(self) -> dict[str, object]:
        """Return what a state dict does not hold of the client's optimizers and schedulers."""
        optimizers = [] if self.roots.is_opaque else self.roots.get_optimizers()
        return {
            "the optimizer": [type(vars(each).get("optimizer", each)) for each in optimizers if each is not None],
            "the learning rate scheduler": list(map(describe_schedule, self.roots.get_schedulers())),
        }

    # Finding changes

    @property
    def keys(self) -> Collection[str]:
        """The keys of the entries so far."""
        return self._entries.keys()

    @property
    def objects(self) -> Mapping[str, object]:
        """The objects of the set-up that are tracked or excluded, by their paths."""
        return self._graph.objects

    @property
    def object_ids(self) -> Collection[int]:
        """The IDs of the objects of the set-up that are tracked or excluded."""
        return self._graph.paths.keys()

    def begin_review(self, step: int) -> None:
        """Find the changes up to a sync point. Nothing can be loaded afterward."""
        is_new = step != self._step
        self._step = step
        self._num_reviews += is_new
        self._hooks.accept_library_hooks()
        self._reset_objects, self._reset_variables = {}, {}
        self.find_changes(is_full=True, is_deep=is_new and self._num_reviews == 1)
        # Walking all objects again is costly, and initial tensors are usually replaced early.
        if len(self._entries) > self._num_known_entries or (is_new and self._num_reviews.bit_count() == 1):
            self._num_known_entries = len(self._entries)
            self.forget_unreachable()

    def find_changes(self, *, is_full: bool, is_deep: bool = False) -> None:
        """Add an entry for everything but the weights that has changed for the first time.

        Args:
            is_full: Whether to compare the values of tensors and arrays, and not only their version counters.
            is_deep: Whether to compare the large ones and the items of large containers too, which a save needs.
        """
        graph = self._graph
        changed = self._items.find_changed()
        self._polled.update(self._variables.find_changed())
        for path in self._polled:
            self._compare_scope(path)
        for path in self._initial.keys() & graph.data:
            now, before = graph.objects[path], self._initial[path]
            if len(now) != len(before) or (is_deep and not have_same_items(now, before)):
                changed.append(path)
        if is_full:  # A flat buffer may hold other state beside the weights.
            changed += [name.rpartition("#")[0] for name in self._gaps.find_changed(is_full=True)]
        for path in (*changed, *self.constants.find_changed(is_full=is_full, is_deep=is_deep)):
            self._entries[path] = None
            if (initial := self._initial.pop(path, None)) is not None and not self._num_reviews:
                self._reset_objects[path] = initial
        self._find_nested_changes(is_deep=is_deep)
        self._find_hidden_changes(is_full=is_full, is_deep=is_deep)

    def _find_nested_changes(self, *, is_deep: bool) -> None:
        for path, nested in list(self._nested.items()):
            if path in self._entries:  # The container is copied with all that it contains.
                self._entries.pop(path + _ITEMS, None)
                if self._num_reviews:
                    del self._nested[path]
            elif is_deep and nested.find_changes():
                self._entries[path + _ITEMS] = None

    def _find_hidden_changes(self, *, is_full: bool, is_deep: bool) -> None:
        for path, (size, _) in self._native.items():
            is_read = is_deep or (is_full and size <= _LARGE_NATIVE_BYTES)
            if is_read and self._checksum_native(self._graph.objects[path]) != self._native[path]:
                self._changed_native.add(path)
        if is_full:
            self._holders.find_changes(is_deep=is_deep)
        for path, owner in self._stateful.items():
            is_needed = path + _STATE_DICT not in self._entries and needs_state_dict(owner, self.roots.is_restored)
            if is_needed and not is_inside(path, self._list_state_dict_owners()):
                self._entries[path + _STATE_DICT] = None

    def _list_state_dict_owners(self) -> list[str]:
        return [path for path in self._stateful if path + _STATE_DICT in self._entries]

    def _compare_scope(self, path: str) -> None:
        """Add entries for a scope's new values.

        No reference to the values is kept, so that the script can free them.
        """
        scope = self._graph.scopes[path]
        before = self._seen[path]
        now = self._seen[path] = scope.read()
        for name in [name for name in before | now if before.get(name, MISSING) is not now.get(name, MISSING)]:
            key = f"{path}{_SEPARATOR}{name}"
            if key not in self._entries and self._is_state(scope, name, now.get(name, MISSING)):
                self._entries[key] = (scope, name)
                if not self._num_reviews:
                    self._reset_variables[key] = before.get(name, MISSING)
            if key in self._entries:
                now.pop(name, None)

    def _is_state(self, scope: Scope, name: str, value: Any) -> bool:
        if name in scope.ignored or self.roots.is_restored(value):
            return False
        if self._is_set_up_by_process(value):
            if self._resource_reviews.get((scope, name)) == self._num_reviews - 1:
                self._opened_resources.discard((scope, name))
            elif (scope, name) not in self._resource_reviews:
                self._opened_resources.add((scope, name))
            self._resource_reviews[scope, name] = self._num_reviews
            return False
        if type(value) is int and name.rpartition("_")[2] in _HANDLE_NAMES and not scope.is_script:
            self._opened_resources.add((scope, name))
            return False
        if scope.is_script or type(value) is not bool or not name.startswith("_"):
            return True
        # A library's private flag may record an action of this process, such as installing hooks on first use.
        owner = self._graph.objects.get(scope.path.removesuffix(":slots"))
        if isinstance(owner, nn.Module):
            return not count_hooks(owner.modules())
        return not any(issubclass(type(member), nn.Module) for member in kinds.list_members(owner))

    def _is_set_up_by_process(self, value: Any) -> bool:
        """Return whether a value is a new resource, or a wrapper that has been given attributes that are not carried.

        Restoring a reference to such a wrapper would make the code that prepares it on first use skip that work.
        """
        if (initial := self._wrapper_attributes.get(id(value))) is not None:
            return any(not name.startswith("_") for name in set(dir(value)) - initial)
        is_new = value is not MISSING and id(value) not in self._graph.paths
        return (
            classify(value) is Kind.RESOURCE
            and is_new
            and not (holders.holds_data(value) or kinds.is_view_of_data(value))
        )

    def forget_unreachable(self) -> None:
        """Drop the initial tensors that the script has replaced, as in an average that is not in place."""
        if not self.constants.checksums or not self._entries.keys() - {MODES}:
            return
        reachable = build_graph(self.roots)
        if reachable.data - self._graph.data:  # A container has grown so large that it was not searched.
            return
        replaced = [path for path in self.constants.checksums if id(self._graph.objects[path]) not in reachable.paths]
        if not self._num_reviews:  # `load_state_dict` may have made copies, and a later load refers to the originals.
            owners = self._list_state_dict_owners()
            replaced = [path for path in replaced if not is_inside(path, owners)]
        if not replaced:
            return
        # An anchor is needed as long as its views are, and they hold its memory anyway.
        anchors = storage.Anchors(self._graph.objects, replaced)
        values = (reachable.by_kind[Kind.TENSOR] | reachable.by_kind[Kind.ARRAY]).values()
        used = {found.path for v in values for part in storage.list_live_parts(v) if (found := anchors.find(part))}
        replaced = [path for path in replaced if path not in used]
        self._anchors, self._movable = None, []
        self.constants.remove(replaced)
        for path in replaced:
            self._graph.remove(path)
            self._initial.pop(path, None)

    def _reset(self) -> None:
        """Undo the changes of this process, other than to the weights."""
        weights = self.list_paths(self.roots.list_weights().values())
        for path, contents in self._reset_objects.items():
            if path not in weights:
                write_contents(self._graph.objects[path], contents)
        for key, value in self._reset_variables.items():
            scope, name = self._parse_variable(key)
            if classify(current := scope.get(name)) is not Kind.RESOURCE or current is MISSING:
                scope.set(name, value)

    # Other processes

    def get_value(self, key: str) -> Any:
        """Return the object that an entry stands for now."""
        if (entry := self._entries.get(key)) is not None:
            return entry[0].get(entry[1])
        if key.endswith(_OPENED):
            return self._get_variable(key.removesuffix(_OPENED))
        if key.endswith(_ITEMS):
            return self._nested[key.removesuffix(_ITEMS)]
        return self._graph.objects[key.removesuffix(_STATE_DICT).removesuffix(POSITION).removesuffix(_CONTENTS)]

    def encode(self, *, abridge: bool = False, keys: Iterable[str] | None = None) -> tuple[dict[str, Encoded], Losses]:
        """Return the entries without copying their tensors, and the ones that cannot be encoded."""
        get_anchors = functools.cache(self._find_anchors)
        created = set(self._opened_resources)
        encoder = Encoder(self._graph, read_contents, get_anchors, abridge=abridge, live=self.roots.get_live())
        encoded: dict[str, Encoded] = {}
        failures: dict[str, tuple[str, Deviation]] = {}
        for key in self._sort(keys if keys is not None else self._list_carried_keys()):
            if key.endswith(_STATE_DICT):
                encoded |= self._encode_state_dict(encoder, key)
                continue
            scope, name = self._entries.get(key) or (None, "")
            if scope is None and isinstance(tensor := self.get_value(key), Tensor):
                parts = list_dense_parts(tensor)
                layout = _format_layout(*[(part.dtype, part.shape) for part in parts])
                shard = describe_shard(tensor)
                encoded[key] = Encoded(f"{layout}@{shard}" if shard else layout, parts)
                continue
            value = read_contents(self.get_value(key)) if scope is None else scope.get(name)
            # Its variable is an entry if an earlier queue in it has outlived its thread.
            is_queue_of_thread = self._holders.is_queue_of_thread(value)
            is_script = scope.is_script if scope else key not in self._graph.library_paths
            is_anchor = key in self._graph.by_kind[Kind.ARRAY]
            encoder.is_omitted = self._select_omitted(key, is_script=is_script)
            try:
                encoded[key] = (encoder.encode_copy if is_anchor else encoder.encode)(key, value)
                created.update([(scope, name)] if scope and encoded[key].has_outputs else ())
            except EncodingError as error:
                if not is_queue_of_thread and (is_script or not (error.is_resource or _is_exhausted(value))):
                    failures[key] = f"a {error} cannot be copied", self._weigh(key, _classify_failure(value, error))
                created.update([(scope, name)] if scope and not _is_exhausted(value) else ())
            encoder.is_omitted = None
        covered = [path for path in self._stateful if path + _STATE_DICT in encoded]
        failures |= self._drop_flags(created, encoded, covered)
        if keys is None:
            self._covered, self._new_optimizers = covered, encoder.list_new_ids(Optimizer)
            encoded |= self._encode_positions()
            for path in self._list_changed_holders(abridge=abridge):
                try:
                    encoded[path + _CONTENTS] = self._encode_contents(path, abridge=abridge)
                except (EncodingError, ValueError):
                    failures[path + _CONTENTS] = "they cannot be copied", Deviation.INCOMPLETE
        lost = {key: failure for key, failure in failures.items() if not is_inside(key, covered)}
        return encoded, {f"{self.describe(key)} ({cause})": kind for key, (cause, kind) in lost.items()}

    def _select_omitted(self, key: str, *, is_script: bool) -> Callable[[Any], bool] | None:
        """Return the test for the parts of an entry that each process has to create itself."""
        entry = self._entries.get(key)
        if entry is not None and type(self._find_owner(entry[0])) is SimpleNamespace:  # It has a loop's variables.
            return outputs.is_resource
        return outputs.is_output if is_script and not self.is_loaded_by_owner(key) else None

    def _drop_flags(
        self, created: Iterable[tuple[Scope, str]], encoded: dict[str, Encoded], covered: Collection[str]
    ) -> dict[str, tuple[str, Deviation]]:
        """Remove the flags that say that a resource has been created, and return the script's as losses."""
        failures = {}
        for scope, name in created:
            keys = {entry[1]: key for key in encoded if (entry := self._entries.get(key)) and entry[0] is scope}
            is_foreign = scope.path in self._graph.by_kind[Kind.FOREIGN]
            for flag, kind in outputs.find_flags(scope, self._find_owner(scope), name, keys, is_foreign).items():
                if not is_inside(keys[flag], covered):
                    del encoded[keys[flag]]
                    if scope.is_script:
                        failures[keys[flag]] = "its owner has created something that cannot be copied", kind
        return failures

    def _weigh(self, key: str, kind: Deviation) -> Deviation:
        """Return the kind of an entry's loss, given its kind if the next step reads the entry."""
        return Deviation.REPORTING if self.roots.is_overwritten(key.rpartition(_SEPARATOR)[2]) else kind

    def _list_advanced(self) -> dict[str, object]:
        """Return the progress of the files and iterators that training may have read and nothing else restores."""
        advanced: dict[str, object] = {}
        for path, initial in self._progress.items():
            value = self._graph.objects[path]
            if not self.roots.is_restored(value) and not is_inside(path, self._covered):
                progress = positions.read_progress(value)
                if progress is None or progress not in (initial, positions.CLOSED):
                    advanced[path] = progress
        return advanced

    def _encode_positions(self) -> dict[str, Encoded]:
        advanced = self._list_advanced().items()
        encoded = {path + POSITION: Encoded(json.dumps(each)) for path, each in advanced if each is not None}
        for key, file in self._list_opened_files().items():
            encoded[key + _OPENED] = Encoded(json.dumps(positions.describe_file(file)))
        return encoded

    def _list_opened_files(self) -> dict[str, object]:
        """Return the inputs that training has opened and keeps in the script's variables, by the keys of those."""
        scope_paths = {scope: path for path, scope in self._graph.scopes.items()} if self._resource_reviews else {}
        files = {}
        for scope, name in self._resource_reviews:
            path, value = scope.format_path(name), scope.get(name)
            is_restored = is_inside(path, self._covered) or self.roots.is_restored(value)
            if scope.is_script and positions.is_input_file(value) and not is_restored:
                files[f"{scope_paths[scope]}{_SEPARATOR}{name}"] = value
        return files

    def _list_changed_holders(self, *, abridge: bool) -> list[str]:
        changed = {path: self._graph.objects[path] for path in self._holders.list_changed()}
        return [
            path
            for path, value in changed.items()
            if not (self.roots.is_restored(value) or is_inside(path, self._covered))
            and not (abridge and holders.is_large(value))
        ]

    def _encode_contents(self, path: str, *, abridge: bool) -> Encoded:
        """Use an encoder of its own, because this entry is not loaded in the order in which it is encoded."""
        contents = holders.read(self._graph.objects[path])
        return Encoder(self._graph, read_contents, abridge=abridge).encode(path + _CONTENTS, contents)

    def _encode_state_dict(self, encoder: Encoder, key: str) -> dict[str, Encoded]:
        path = key.removesuffix(_STATE_DICT)
        with suppress(Exception):  # The object may refuse in any way. The state that it hides is then reported.
            with allow_changes():
                state = self._stateful[path].state_dict()
            if state:
                return {key: encoder.encode(key, state, owner=path)}
        return {}

    def _find_owner(self, scope: Scope) -> Any:
        return self._graph.objects.get(scope.path.partition(":")[0], scope.owner)

    def _list_changed_foreign(self) -> dict[str, Any]:
        """Return the objects of libraries that have an entry as one of their attributes."""
        keys = (key for key in self._entries if key not in self._graph.by_kind[Kind.GENERATOR])
        owners = {self.describe(key).rpartition(".")[0] for key in keys}
        return {
            path: value for path, value in self._graph.by_kind[Kind.FOREIGN].items() if self.describe(path) in owners
        }

    def _list_carried_keys(self) -> list[str]:
        """Return the keys, except for objects that have turned out to be clients, by connecting on first use."""
        changed = self._list_changed_foreign() if self._graph.by_kind[Kind.FOREIGN] else {}
        services = [path for path, value in changed.items() if classify(value) is Kind.RESOURCE]
        return [key for key in self._entries if not (services and is_inside(key, services))]

    def _sort(self, keys: Iterable[str]) -> list[str]:
        """Return keys in the order of loading: tensors, to which a state dict may refer, state dicts, and the rest.

        `load_state_dict` thus finds its object as the set-up has left it, and the attributes add the state that it
        leaves out.
        """
        tensors, arrays = self._graph.by_kind[Kind.TENSOR], self._graph.by_kind[Kind.ARRAY]
        return sorted(keys, key=lambda k: (k not in tensors and k not in arrays, not k.endswith(_STATE_DICT), k))

    def is_loaded_by_owner(self, key: str) -> bool:
        """Return whether an entry is given to a method, which may copy its tensors into other ones."""
        return key.endswith((_STATE_DICT, _ITEMS)) or key in self._graph.by_kind[Kind.ADAPTER]

    def is_consumed(self, key: str) -> bool:
        """Return whether an entry has the contents of a queue or of a file in memory, which reading changes."""
        return key.endswith(_CONTENTS) and holders.is_consumed(self._graph.objects.get(key.removesuffix(_CONTENTS)))

    def is_comparable(self, key: str) -> bool:
        """Return whether an entry has the same tensors after a load. `load_state_dict` may copy or share them."""
        return key != MODES and not is_inside(key, self._list_state_dict_owners())

    def find_undecodable(self, entries: Mapping[str, Encoded]) -> Losses:
        """Describe the entries that `load` would refuse. Nothing is changed, and large ones are not tried."""
        decoder = Decoder(self._graph, self._device, self.roots.get_live(), is_trial=True)
        failures = {}
        for key in self._sort(entries):
            encoded = entries[key]
            kind = kinds.classify_type(type(self._graph.objects.get(key)))
            if kind in (Kind.TENSOR, Kind.ARRAY) or key.endswith(POSITION):
                continue
            if encoded.is_abridged or encoded.nbytes > SMALL_BYTES:
                break  # Later entries may refer to objects in this one.
            try:
                decoder.decode(key, encoded)
            except (LookupError, TypeError, ValueError, AttributeError):
                lost = f"{self.describe(key)} (it cannot be built in another process)"
                failures[lost] = self._weigh(key, Deviation.INCOMPLETE)
        return failures

    def load(
        self,
        entries: Mapping[str, Encoded],
        constants: Mapping[str, Encoded],
        on_loaded: Callable[[Mapping[str, Tensor]], None] = lambda _: None,
    ) -> Losses:
        """Put the entries and constants of another process in place, and return any that do not fit.

        `on_loaded` gets the tensors that were created, by their labels.
        """
        # On Python 3.14 and newer, 0.6.0 has stored the dict of an annotated class beside the class's variables.
        entries = {key: value for key, value in entries.items() if not key.endswith(".__classdict__")}
        self.constants.accept(self.list_paths(self.roots.list_weights().values()))  # The client has loaded them.
        # Whatever has changed in this process, such as in a batch that the client has repeated, is not state.
        self.find_changes(is_full=True, is_deep=True)
        current = {key: entry[0].get(entry[1]) for key, entry in self._entries.items() if entry is not None}
        current |= {
            key: kinds.copy_items(v) for key, v in self._graph.by_kind[Kind.CONTAINER].items() if key in entries
        }
        loaded = [(o, list(o.param_groups)) for o in self._graph.by_kind[Kind.OBJECT].values() if _has_groups(o)]
        self._reset()
        decoder = Decoder(self._graph, self._device, self.roots.get_live())
        failures: Losses = {}

        def decode(key: str, encoded: Encoded) -> Any:
            value = decoder.decode(key, encoded)
            if decoder.has_outputs:
                own = current[key] if key in current else self._get_variable(key)
                value, omitted = outputs.fill_placeholders(value, own, self._graph.paths)
                if omitted := [part for part in omitted if type(part) is not outputs.Placeholder or part.progress]:
                    is_needed = any(map(outputs.may_affect_training, omitted))
                    kind = Deviation.INCOMPLETE if is_needed else Deviation.REPORTING
                    failures[self.describe(key)] = self._weigh(key, kind)
            return value

        for key, encoded in (*constants.items(), *((key, entries[key]) for key in self._sort(entries))):
            try:
                self._load_entry(key, encoded, decode, is_constant=key not in entries)
            except (LookupError, TypeError, ValueError, AttributeError):
                failures[self.describe(key)] = self._weigh(key, Deviation.INCOMPLETE)
        # `load_state_dict` replaces the groups of an inner optimizer, which now has its tracked ones again. The outer
        # one must share these groups, or its scheduler would set learning rates that nothing uses.
        tracked = {id(new): old for o, groups in loaded for new, old in zip(groups, o.param_groups, strict=False)}
        for optimizer in filter(_has_groups, self.roots.get_optimizers()):
            optimizer.param_groups[:] = [tracked.get(id(group), group) for group in optimizer.param_groups]
        on_loaded(decoder.list_tensors())
        self.constants.remove(self._entries)
        self.constants.accept(constants)
        for path in self._initial.keys() & self.constants.checksums.keys():
            self._initial[path] = copy_values(self._graph.objects[path])
        self.forget_unreachable()
        return failures

    def convert_clocks(self, keys: Iterable[str], clock: str) -> list[str]:
        """Convert the readings of another process's clock in loaded entries, and return the names of doubtful ones."""
        change = ClockChange(clock, self.clock)
        if change:
            for key in [key for key in self._entries.keys() & keys if not key.endswith(_ITEMS)]:
                value = self.get_value(key)
                if (entry := self._entries[key]) is not None:
                    scope, name = entry
                    owner = self._find_owner(scope)
                    variable = self.describe(key).rpartition(".")[2]
                    scope.set(name, change.convert(variable, value, owner))
                if id(value) not in self._graph.paths or (entry is None and isinstance(value, dict)):
                    change.convert_members(value, self._graph.paths)
        return sorted(set(change.unconverted))

    def _get_variable(self, key: str) -> Any:
        scope, name = self._parse_variable(key)
        return scope.get(name)

    def _load_hidden_entry(self, key: str, encoded: Encoded, decode: Callable[[str, Encoded], Any]) -> None:
        """Load an entry whose key names a part of an object that its attributes do not show."""
        if key.endswith(_OPENED):
            scope, name = self._parse_variable(key.removesuffix(_OPENED))
            # A loop at the top of the script moves the files in its variables itself.
            if not (scope.path.startswith("__main__.") and positions.is_input_file(scope.get(name))):
                scope.set(name, positions.reopen(json.loads(encoded.text), scope.get(name)))
        elif key.endswith(POSITION):
            positions.write_progress(self.get_value(key), json.loads(encoded.text))
        elif key.endswith(_CONTENTS):
            holders.write(self.get_value(key), decode(key, encoded))
            self._holders.mark_changed(key.removesuffix(_CONTENTS))
        elif key.endswith(_ITEMS):
            self.get_value(key).write(decode(key, encoded))
            self._entries[key] = None
        else:
            state = decode(key, encoded)
            try:
                self._stateful[key.removesuffix(_STATE_DICT)].load_state_dict(state)
            except Exception as error:  # The other entries are still needed.
                raise ValueError("the object refuses its state") from error
            self._entries[key] = None

    def _load_entry(
        self, key: str, encoded: Encoded, decode: Callable[[str, Encoded], Any], *, is_constant: bool
    ) -> None:
        if key.endswith((POSITION, _CONTENTS, _ITEMS, _STATE_DICT)):
            self._load_hidden_entry(key, encoded, decode)
            return
        if key == _OTHER_OPTIMIZERS and key not in self._graph.objects and not decode(key, encoded):
            return  # The other process had not freed the optimizer of an earlier call, which has made no step since.
        if key == MODES and not self.roots.has_modes:
            return  # A task sets the modes itself, but its state has this entry if its model was not tracked.
        if key not in self._graph.objects:
            scope, name = self._parse_variable(key)
            value = decode(key, encoded)
            scope.set(name, value)
            self._entries[key] = (scope, name)
            return
        target = self._graph.objects[key]
        if isinstance(target, Tensor):
            layout, _, shard = encoded.text.partition("@")
            if shard != describe_shard(target):
                raise ValueError("this rank has another shard")
            parts = []
            for (dtype, *shape), data in zip(json.loads(layout), encoded.tensors, strict=True):
                data = flatten_to_bytes(data)
                aligned = data.clone() if data.storage_offset() else data
                parts.append(aligned.view(vars(torch)[dtype.removeprefix("torch.")]).view(shape))
            write_contents(target, parts)
        else:
            write_contents(target, decode(key, encoded))
        if not is_constant:
            self._entries[key] = None
            self._initial.pop(key, None)

    def _parse_variable(self, key: str) -> tuple[Scope, str]:
        path, _, name = key.rpartition(_SEPARATOR)
        return self._graph.scopes[path], name

    def describe(self, key: str) -> str:
        """Return the name of an entry for a message."""
        for suffix, part in ((_ITEMS, "items"), (_OPENED, "position"), (POSITION, "position"), (_CONTENTS, "contents")):
            if key.endswith(suffix):
                return f"the {part} of {self.describe(key.removesuffix(suffix))}"
        path, _, name = key.rpartition(_SEPARATOR)
        scope = self._graph.scopes.get(path)
        return (scope.format_path(name) if scope else key.replace(_SEPARATOR, ".")).removeprefix("__main__.")

    def list_paths(self, values: Iterable[object]) -> set[str]:
        """Return the paths of the given objects that existed before training."""
        return set(filter(None, map(self._graph.paths.get, map(id, values))))

    def count_bytes(self, path: str) -> int:
        """Return the size of a tensor or an array."""
        return count_bytes(self._graph.objects[path])

    def list_unchecked(self) -> list[str]:
        """Describe the objects in which the last deep check would not have noticed every change."""
        paths = [path for path, nested in self._nested.items() if not nested.is_fully_read]
        paths += sorted(self._sampled & self.constants.checksums.keys())
        return [f"the writes to {self.describe(path)} through .data or NumPy" for path in paths]

    def list_untracked(self) -> Losses:
        """Describe the objects that change during training, but whose state the last `encode` could not read."""
        iterators = [path for path, progress in self._list_advanced().items() if progress is None]
        found = [f"the position of the iterator {self.describe(path)}" for path in iterators]
        if any(id(state) not in self._graph.paths for state in list_hook_states(self.roots.list_communication_hooks())):
            found.append(f"{_HOOKS} DDP's communication")
        found += [f"{_REPLACED} {name}" for name, now in self._describe_set_up().items() if now != self._set_up[name]]
        if hooked := self._hooks.list_changed():
            found.append(f"{_HOOKS} {summarize_names(hooked)}")
        if added := self._list_added_parameters():
            found.append(f"{_PARAMETERS} {summarize_names(added)}")
        if self._other_optimizers is not None:
            found += self._other_optimizers.list_lost(self._is_optimizer_carried)
        unreadable = {
            path: part for path, part in self._find_unreadable().items() if not is_inside(path, self._covered)
        }
        return dict.fromkeys(found, Deviation.INCOMPLETE) | {
            f"{self.describe(path)} (a {type(part).__name__} cannot be copied)": _classify_part(type(part))
            for path, part in unreadable.items()
        }

    def _list_added_parameters(self) -> list[str]:
        """Return the trained parameters that the models did not have at first, so that they cannot be loaded."""
        if self.roots.is_opaque:
            return []
        added = {name: id(value) for name, value in self.roots.list_weights().items() if name not in self._weight_names}
        if not added:
            return []
        optimizers = filter(_has_groups, self.roots.get_optimizers())
        trained = {id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
        return [name for name, identity in added.items() if identity in trained]

    def _find_unreadable(self) -> dict[str, object]:
        """Return, by the path of each library object that has changed, a part of it that cannot be written."""
        graph = self._graph
        found = {path: graph.objects[path] for path in sorted(self._changed_native)}
        if graph.by_kind[Kind.FOREIGN]:
            for path, value in self._list_changed_foreign().items():
                for part in (value, *map(kinds.get_first_item, read_attributes(value).values())):
                    cls: type = type(part)
                    is_hidden = kinds.is_native_object(part) or is_remote(cls) or is_buffer(cls)
                    # A new part is encoded or reported as an entry, and one with a checksum is compared above.
                    name = graph.paths.get(id(part))
                    is_initial = name is not None and name not in self._native and name not in self._holders
                    if is_hidden and is_initial and classify(value) is not Kind.RESOURCE:
                        found[path] = part
        return found

    def _is_optimizer_carried(self, optimizer: Optimizer) -> bool:
        """Return whether a new optimizer has been copied, or is inside one of the client's."""
        held = {id(member) for each in self.roots.get_optimizers() for member in kinds.list_members(each)}
        return id(optimizer) in self._new_optimizers or id(optimizer) in held


def _name_optimizers(roots: StateRoots) -> dict[str, Optimizer]:
    optimizers = list(roots.get_optimizers())
    for optimizer in optimizers:  # A wrapper adds the optimizers inside it to this list.
        optimizers += [v for v in vars(optimizer).values() if isinstance(v, Optimizer) and v not in optimizers]
    return {f"optimizers[{index}]": optimizer for index, optimizer in enumerate(optimizers)}


def _classify_part(cls: type) -> Deviation:
    """Return the kind of the loss of an object that cannot be copied."""
    return Deviation.RANDOM if _RANDOM_NAME.search(cls.__name__) else Deviation.INCOMPLETE


def _classify_failure(value: object, error: EncodingError) -> Deviation:
    """Return the kind of the loss of a value, given the error that a part of it has caused."""
    if is_service(type(value)) and not (is_buffer(type(value)) or error.holds_data):
        return Deviation.REPORTING
    return _classify_part(error.cls) if type(value) is error.cls else Deviation.INCOMPLETE


def _has_own_values(value: Any) -> bool:
    return get_partition(value) is None if isinstance(value, Tensor) else value.dtype.kind not in "OT"


def _is_exhausted(value: object) -> bool:
    """Return whether a value is a built-in iterator with no items left, which its owner must replace before any use."""
    return type(value).__module__ == "builtins" and hasattr(value, "__next__") and not operator.length_hint(value, 1)


def _has_groups(value: object) -> bool:
    """Return whether a value is an optimizer with a list of groups. Some wrappers have none."""
    return isinstance(value, Optimizer) and isinstance(getattr(value, "param_groups", None), list)


def _list_parameters(models: Iterable[nn.Module]) -> list[Tensor]:
    return [parameter for model in models for parameter in list_sharded_parameters(model).values()]


@functools.lru_cache(maxsize=1024)
def _format_layout(*parts: tuple[torch.dtype, torch.Size]) -> str:
    return json.dumps([[str(dtype), *shape] for dtype, shape in parts])
