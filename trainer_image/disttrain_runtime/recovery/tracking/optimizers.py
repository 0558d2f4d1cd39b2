"""`OptimizerState`: copies optimizers exactly, without pickle and without their `state_dict` methods.

These methods cast dtypes, omit attributes, and raise for some sharded optimizers. Here an optimizer is a list of
pieces: each item of its `state`, each value in its groups, and whatever else training has changed in it. An object that
existed before training is loaded in place, because other objects may refer to it. So is state that the set-up has
created, because a CUDA graph may have its addresses, unless training has replaced it. The script may still use those
tensors, with their first values.
"""

from __future__ import annotations

import json
import operator
import re
import sys
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.state.dtensors import get_local_tensor
from disttrain_runtime.recovery.tracking import kinds
from disttrain_runtime.recovery.tracking.classes import read_attributes
from disttrain_runtime.recovery.tracking.contents import read_contents, write_contents
from disttrain_runtime.recovery.tracking.encoding import (
    Addresses,
    Encoded,
    EncodingError,
    ExactDecoder,
    ExactEncoder,
    is_managed,
    is_plain_object,
)
from disttrain_runtime.recovery.tracking.graph import MISSING, ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES, Kind, classify_type
from disttrain_runtime.recovery.tracking.optimizer_plan import OptimizerPlan, read_state_values
from disttrain_runtime.recovery.tracking.tracker import StateRoots
from disttrain_runtime.recovery.tracking.watchers import have_same_items, list_parts
from disttrain_runtime.serialization.digests import compress_part, iterate_leaves, start_checksums, summarize_names
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.serialization.parts import list_dense_parts, list_parts_of_each
from disttrain_runtime.system.lookups import reusable
from disttrain_runtime.torch_compat.optimizers import has_state_dict_hooks, is_bookkeeping

_STATE, _GROUP, _DEFAULT, _ATTRIBUTE, _CONTENTS, _TENSOR = (
    "state",
    "group",
    "default",
    "attribute",
    "contents",
    "tensor",
)
_MUTABLE = (Kind.CONTAINER, Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR)
_PROCESS_LOCAL = (Kind.FUNCTION, Kind.RESOURCE)
_TABLES = {"state": dict, "param_groups": list, "defaults": dict}
_WRAPPER_PACKAGES = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "transformers")
_MAX_INITIAL_BYTES = 64 * 1024
_MAX_TESTED_BYTES = 128 * 1024 * 1024
"""The device may have no room for a copy of a larger piece, such as the moments of ZeRO's flat master weights."""
_DETAILS = re.compile(r'\["(path|id|label|address|storage of)", "[^"]*"|-?\b\d[\d.e+-]*(, )?')
"""The details in which two encoded pieces of the same kind may differ."""


class _Piece(NamedTuple):
    """An item of the dict or the object at `path`, as `{key: value}`, or else the contents of that object."""

    section: str
    path: str
    label: str
    value: Any

    @property
    def name(self) -> str:
        return f"{self.path}.{self.label}" if self.label else f"{self.path}[...]"


class OptimizerState:
    """The state of the optimizers of some roots. Create it when they are set up, before the first step."""

    def __init__(self, roots: StateRoots, device: torch.device) -> None:
        self._roots = roots
        self._device = device
        self._modules = frozenset(sys.modules)
        self._problems: dict[str, None] = {}
        self._tested: set[str] = set()
        self._is_incomplete = self._is_test_due = False
        self._build(list(roots.get_optimizers()), is_late=False)
        modules = [value for value in roots.excluded.values() if isinstance(value, nn.Module)]
        known = self._weight_ids | {id(parameter) for module in modules for parameter in module.parameters()}
        parameters = [] if roots.is_opaque else _list_parameters(self._outer)
        self._external = {id(parameter): parameter for parameter in parameters if id(parameter) not in known}
        """The parameters whose state the tracker carries for each rank."""
        self._first_storages: dict[str, list[weakref.ref[torch.UntypedStorage]]] = {}
        """The memory of each item of the state that the set-up has created."""
        with suppress(Exception):  # An optimizer can run any code when it is read, and training must go on.
            live = self._read_state_memory().items()
            self._first_storages = {name: [weakref.ref(t.untyped_storage()) for t in each] for name, each in live}

    # Naming objects

    def _build(self, given: list[Any], *, is_late: bool) -> None:
        """Name the pieces of the optimizers. If they may have stepped, nothing counts as unchanged."""
        self._given = given
        self._outer = [_unwrap(optimizer) for optimizer in given if optimizer is not None]
        self._graph = ObjectGraph({}, {})
        self._plan: OptimizerPlan | None = None
        self._has_reused_plan = False
        self._tested_guards: list[object] | None = None
        """The guards of the state when it was last tested."""
        self._optimizers: dict[str, Any] = {}
        self._owners: dict[str, Any] = {}
        """The objects whose attributes are compared with the initial ones."""
        self._mutable: dict[str, Any] = {}
        """The containers, tensors, arrays and generators whose contents are compared with the initial ones."""
        self._tables: dict[str, Any] = {}
        self._initial: dict[str, str | None] = {}
        """The checksum that each attribute had before training."""
        self._initial_values: dict[str, tuple[_Piece, Encoded]] = {}
        try:
            self._name_roots()
            self._walk(is_late=is_late)
            pieces = [] if is_late else self._list_attributes()
            self._initial |= self._checksum({piece.name: piece.value for piece in pieces})
            encoder = ExactEncoder(self._graph, self._modules)
            for piece in pieces:
                encoder.forget_shared()
                with suppress(EncodingError):
                    encoded = _encode(encoder, piece.name, piece)
                    if encoded.nbytes <= _MAX_INITIAL_BYTES:
                        copy = Encoded(encoded.text, [tensor.clone() for tensor in encoded.tensors])
                        self._initial_values[piece.name] = (piece._replace(value=None), copy)
        except Exception as error:  # An optimizer can run any code when it is read, and training must go on.
            self._owners, self._mutable = {}, {}
            self._problems[f"the attributes of the optimizer (reading them raised {error!r})"] = None

    def _name_roots(self) -> None:
        """Name the optimizers, and the objects that are restored by other means."""
        roots = self._roots
        self._name_weights()
        named: list[tuple[str, object]] = [(f"optimizers[{i}]", optimizer) for i, optimizer in enumerate(self._outer)]
        named += [(f"wrappers[{index}]", optimizer) for index, optimizer in enumerate(self._given)]
        for path, value in {**roots.models, **roots.objects, **roots.excluded, "rng": torch.default_generator}.items():
            named.append((path, value))
            if isinstance(value, nn.Module):
                named += [*value.named_modules(prefix=path), *value.named_parameters(path), *value.named_buffers(path)]
        named += [(f"parameters outside the model[{i}]", p) for i, p in enumerate(_list_parameters(self._outer))]
        for path, value in named:
            if type(value) not in SCALAR_TYPES and id(value) not in self._graph.paths:
                self._name(path, value)

    def _walk(self, *, is_late: bool) -> None:
        paths = self._graph.paths
        weights = _index_storages(self._graph.by_kind[Kind.TENSOR].values())
        queue = deque({paths[id(o)]: (paths[id(o)], o, True) for o in self._outer}.values())
        visited: set[int] = set()
        while queue:
            path, value, is_ours = queue.popleft()
            if isinstance(value, Optimizer) or any(value is optimizer for optimizer in self._outer):
                is_ours = not kinds.is_script_module(type(value).__module__)  # Otherwise the tracker has them.
                queue += self._add_optimizer(path, value)
            kind = classify_type(type(value))
            has_attributes = path in self._optimizers or is_plain_object(value)
            if is_ours and id(value) in paths:
                if has_attributes:
                    self._owners[path] = value
                elif kind in _MUTABLE and weights.keys().isdisjoint(_index_storages([value])):
                    self._mutable[path] = value
            variables = _read_variables(value) if has_attributes else {}
            for name, child in (*_list_items(path, value), *((f"{path}.{k}", v) for k, v in variables.items())):
                kind = classify_type(type(child))
                if kind is not Kind.VALUE and id(child) not in paths and id(child) not in visited:
                    visited.add(id(child))
                    # An object that a step may have created does not exist in another process, so it is copied as a
                    # whole.
                    is_fixed = isinstance(child, Optimizer) or kind in _PROCESS_LOCAL
                    is_named = is_fixed or not (is_late or kind is Kind.TUPLE)
                    queue.append((self._name(name, child) if is_named else name, child, is_ours))

    def _add_optimizer(self, path: str, optimizer: Any) -> Iterator[tuple[str, Any, bool]]:
        """Name an optimizer's tables, and yield the master weights and the functions in its groups."""
        self._optimizers[path] = optimizer
        self._name_tables({path: optimizer})
        for index, group in enumerate(_get_groups(optimizer)):
            prefix = f"{path}.param_groups[{index}]"
            fixed = [item for item in _list_items(prefix, group) if classify_type(type(item[1])) in _PROCESS_LOCAL]
            for name, item in (*fixed, *_list_items(f"{prefix}['params']", group.get("params"))):
                if id(item) not in self._graph.paths:
                    yield self._name(name, item), item, True

    def _name(self, path: str, value: object) -> str:
        """Give an object a path, which it takes over from any other."""
        graph = self._graph
        if graph.paths.get(previous := id(graph.objects.get(path))) == path:
            del graph.paths[previous]
        graph.objects[path] = value
        graph.paths[id(value)] = path
        if isinstance(value, Tensor):
            graph.by_kind[Kind.TENSOR][path] = value
        return path

    def _name_weights(self) -> None:
        weights = self._roots.list_weights()
        ids = list(map(id, weights.values()))
        self._weight_ids = set(ids)
        if list(map(self._graph.paths.get, ids)) == list(weights):
            return
        for path, weight in reversed(weights.items()):
            self._name(path, weight)

    def _name_tables(self, optimizers: Mapping[str, Any]) -> None:
        """Name the dicts and lists that a framework's `load_state_dict` replaces. A shared one has its first name."""
        for path, optimizer in optimizers.items():
            groups = _get_groups(optimizer)
            self._tables |= {f"{path}.state": _get_state(optimizer), f"{path}.param_groups": groups}
            self._tables |= {f"{path}.param_groups[{index}]": group for index, group in enumerate(groups)}
            self._tables[f"{path}.defaults"] = _get_table(optimizer, "defaults", dict)
        for path, table in reversed(self._tables.items()):
            self._name(path, table)

    def _follow_replacement(self) -> None:
        given = list(self._roots.get_optimizers())
        if not have_same_items(given, self._given):
            stepped = [optimizer for optimizer in map(_unwrap, given) if _get_state(optimizer)]
            self._build(given, is_late=any(not type(o).__module__.startswith("torch.optim.") for o in stepped))

    @reusable
    def _refresh(self) -> None:
        self._follow_replacement()
        self._name_weights()
        self._tables = {}
        self._name_tables(self._optimizers)

    def list_ids(self) -> set[int]:
        """Return the IDs of the optimizers, including the inner ones."""
        return set(map(id, self._optimizers.values()))

    def list_initial_tensors(self) -> dict[str, Tensor]:
        """Return the optimizers' own tensors that are loaded in place, by their paths."""
        return {path: value for path, value in self._mutable.items() if isinstance(value, Tensor)}

    def list_created_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that a load replaces, by names that are the same in every process."""
        self._refresh()
        keyed = [piece for piece in self._list_attributes() if piece.section == _ATTRIBUTE]
        keyed += [*self._list_groups(), *self._list_state()]
        values = [(piece.name, value) for piece in keyed for value in piece.value.values()]
        values += [item for path, value in self._mutable.items() for item in _list_items(f"{path}[...]", value)]
        tensors, seen = {}, dict.fromkeys(self._graph.paths)
        for name, value in values:
            if type(value) in SCALAR_TYPES or (identity := id(value)) in seen:
                continue
            seen[identity] = None
            if type(value) is Tensor or isinstance(value, Tensor):
                tensors[name] = value
            else:
                has_attributes = type(value) is not dict and is_plain_object(value)
                values += _list_items(name, read_attributes(value) if has_attributes else value)
        return tensors

    def list_state_tensors(self) -> dict[str, Tensor]:
        """Return the tensors in the `state` of the optimizers. Their attributes may hold gradients that overflow."""
        values = self._name_state_values()
        others = {name: value for name, value in values.items() if type(value) is not Tensor}
        tensors = {name: value for name, value in values.items() if type(value) is Tensor}
        return tensors | {name: value for name, value in iterate_leaves(others) if isinstance(value, Tensor)}

    @reusable
    def _name_state_values(self) -> dict[str, Any]:
        """Return the values in the state of each parameter, by a name for messages."""
        self._refresh()
        return _name_values(self._list_state())

    def list_learning_rates(self) -> list[float | Tensor]:
        """Return the learning rate of each group that has one."""
        groups = (group for optimizer in self._roots.get_optimizers() for group in _get_groups(optimizer))
        return [group["lr"] for group in groups if isinstance(group.get("lr"), int | float | Tensor)]

    # Pieces

    @reusable
    def _list_state(self) -> list[_Piece]:
        paths = self._graph.paths
        outer = {id(_get_state(optimizer)) for optimizer in self._outer}
        return [
            _Piece(_STATE, path, paths.get(id(key)) or _label_key(key, index), {key: value})
            for path, table in self._tables.items()
            if path.endswith(".state") and paths[id(table)] == path
            for index, (key, value) in enumerate(table.items())
            if id(key) not in self._external or id(table) not in outer
        ]

    def _list_groups(self) -> list[_Piece]:
        return [
            _Piece(_GROUP, f"{path}.param_groups[{index}]", str(key), {key: value})
            for path, optimizer in self._optimizers.items()
            for index, group in enumerate(_get_groups(optimizer))
            for key, value in group.items()
        ]

    def _list_attributes(self) -> list[_Piece]:
        pieces = [
            _Piece(_TENSOR if isinstance(value, Tensor) else _CONTENTS, path, "", _read_piece(value))
            for path, value in self._mutable.items()
        ]
        for path, owner in self._owners.items():
            variables = _read_variables(owner)
            pieces += [_Piece(_ATTRIBUTE, path, name, {name: value}) for name, value in variables.items()]
            if path in self._optimizers:
                defaults = self._tables[f"{path}.defaults"].items()
                pieces += [
                    _Piece(_DEFAULT, f"{path}.defaults", str(key), {key: value})
                    for key, value in defaults
                    if _is_simple(value) and not is_bookkeeping(key)
                ]
        names = {piece.name for piece in pieces if piece.section == _ATTRIBUTE}
        for name, (piece, _) in self._initial_values.items():
            if piece.section == _ATTRIBUTE and name not in names:
                pieces.append(piece._replace(value={piece.label: MISSING}))
        return pieces

    def _list_changed(self) -> list[_Piece]:
        pieces = self._list_attributes()
        checksums = self._checksum({piece.name: piece.value for piece in pieces})
        return [piece for piece in pieces if checksums[piece.name] != self._initial.get(piece.name)]

    def _list_pieces(self) -> list[_Piece]:
        self._refresh()
        return [*self._list_changed(), *self._list_groups(), *self._list_state()]

    # Other processes

    def state_dict(self) -> dict[str, Any]:
        """Return the state with views of the live tensors, and without the pieces that `find_problems` names."""
        pieces = self._list_pieces()
        encoder = ExactEncoder(self._graph, self._modules)
        first = len([piece for piece in pieces if piece.section != _STATE])
        encoded = self._encode_pieces(encoder, pieces[:first], 0)
        texts, groups = self._encode_state(encoder, pieces[first:], first)
        texts, groups = [each.text for each in encoded] + texts, [each.tensors for each in encoded] + groups
        initial = [self._initial.get(piece.name) for piece in pieces[:first]] + [None] * (len(pieces) - first)
        rows = [[*piece[:3], *rest] for piece, *rest in zip(pieces, texts, initial, strict=True)]
        tensors = {index: group for index, group in enumerate(groups) if group}
        paths = self._graph.paths
        return {
            "classes": {path: type(optimizer).__name__ for path, optimizer in self._optimizers.items()},
            "shared": {path: paths[id(table)] for path, table in self._tables.items() if paths[id(table)] != path},
            "pieces": json.dumps(rows),
            "tensors": tensors,
            "replaced": json.dumps(self._list_replaced(pieces, groups)),
        }

    def _list_replaced(self, pieces: Sequence[_Piece], groups: Sequence[Sequence[Tensor]]) -> list[int]:
        """Return the indices of the items of the state that have left the memory which the set-up gave them."""
        if not self._first_storages:
            return []
        return [
            index
            for index, (piece, group) in enumerate(zip(pieces, groups, strict=True))
            if (first := self._first_storages.get(piece.name))
            and not have_same_items([storage() for storage in first], [each.untyped_storage() for each in group])
        ]

    def _encode_state(
        self, encoder: ExactEncoder, pieces: Sequence[_Piece], first_index: int
    ) -> tuple[list[str], list[list[Tensor]]]:
        """Return the text and the tensors of each item of the state, from a new plan if a guard has failed."""
        values = read_state_values([piece.value for piece in pieces], self._graph)
        if values is not None and not encoder.list_new_ids(object).isdisjoint(values.ids):
            values = None  # An attribute or a group refers to a part of the state.
        if values is not None and self._plan is not None and self._plan.is_valid_for(values, first_index):
            self._has_reused_plan = True
            return self._plan.execute(values)
        # A state whose guards fail every time is left to the scheduled tests.
        self._is_test_due |= self._has_reused_plan
        self._plan, self._has_reused_plan = None, False
        encoded = self._encode_pieces(encoder, pieces, first_index)
        if values is not None:
            with suppress(LookupError):
                self._plan = OptimizerPlan(values, encoded, first_index)
                return self._plan.execute(values)
        return [each.text for each in encoded], [each.tensors for each in encoded]

    def _encode_pieces(self, encoder: ExactEncoder, pieces: Sequence[_Piece], first_index: int) -> list[Encoded]:
        encoded = []
        for index, piece in enumerate(pieces, first_index):
            try:
                encoded.append(self._encode_checked(encoder, str(index), piece))
            except EncodingError:
                encoded.append(Encoded())
                self._is_incomplete = True
        return encoded

    def _encode_checked(self, encoder: ExactEncoder, name: str, piece: _Piece) -> Encoded:
        paths = self._graph.paths
        if piece.section == _GROUP and piece.path.rpartition(".")[0] in [paths[id(o)] for o in self._outer]:
            for parameter in piece.value.get("params", ()):
                if id(parameter) not in paths:  # A copy would not be the tensor that gets the gradients.
                    raise EncodingError(parameter)
        return _encode(encoder, name, piece)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a copy of the result of `state_dict`.

        Raises:
            RecoveryError: The state belongs to other optimizers, parameters or shards.
        """
        self._refresh()
        classes = {path: type(optimizer).__name__ for path, optimizer in self._optimizers.items()}
        if classes != state["classes"]:
            saved, live = (", ".join(names.values()) or "none" for names in (state["classes"], classes))
            raise RecoveryError(f"the saved state is that of other optimizers ({saved}) than this process has ({live})")
        rows = [
            (_Piece(section, path, label, None), text, initial)
            for section, path, label, text, initial in json.loads(state["pieces"])
        ]
        decoder = ExactDecoder(self._graph, self._device)
        name = "the groups"
        try:
            storages = self._match_storages(rows, state["tensors"])
            for index in json.loads(state.get("replaced", "[]")):  # 0.7.0 has not recorded them.
                storages.pop(index, None)
            self._prepare_tables([piece for piece, _, _ in rows], state["shared"])
            saved_names = {piece.name for piece, _, _ in rows}
            for name in [piece.name for piece in self._list_changed() if piece.name not in saved_names]:
                self._reset(name, decoder)
            kept: dict[int, Tensor] = {}
            for index, (piece, text, initial) in enumerate(rows):
                name = piece.name
                if text:
                    encoded = Encoded(text, state["tensors"].get(index, []))
                    value = decoder.decode_into(str(index), encoded, storages.pop(index, ()))
                    self._write(piece._replace(value=value), kept)
                if piece.section not in (_STATE, _GROUP):  # This process may have started from a loaded value.
                    self._initial[name] = initial
        except (LookupError, TypeError, ValueError, AttributeError, RuntimeError) as error:
            raise RecoveryError(f"{name} does not fit the optimizer of this process ({error!r})") from error

    def _match_storages(
        self, rows: Sequence[tuple[_Piece, str, object]], tensors: Mapping[int, Sequence[Tensor]]
    ) -> dict[int, list[Tensor]]:
        """Return the live memory for each saved item of the state, or nothing if any live item has another form."""
        indices = {piece.name: index for index, (piece, _, _) in enumerate(rows) if piece.section == _STATE}
        try:
            memory = self._read_state_memory()
        except EncodingError:
            return {}
        storages = {}
        for name, live in memory.items():
            index = indices.get(name, -1)
            if [each.nbytes for each in live] != [each.nbytes for each in tensors.get(index, ())]:
                return {}
            if all(each.untyped_storage().resizable() for each in live):  # Other memory may be a mapped file.
                storages[index] = live
        return storages

    def _read_state_memory(self) -> dict[str, list[Tensor]]:
        """Return the bytes of each item of the state, as its encoding lists them. Raises EncodingError."""
        encoder = ExactEncoder(self._graph, self._modules)
        return {piece.name: _encode(encoder, piece.name, piece).tensors for piece in self._list_state()}

    def _prepare_tables(self, pieces: Sequence[_Piece], shared: Mapping[str, str]) -> None:
        """Give the optimizers the saved groups and keys, and free their state."""
        keys: dict[str, set[str]] = {}
        for piece in pieces:
            if piece.section == _GROUP:
                keys.setdefault(piece.path, set()).add(piece.label)
        for path, optimizer in self._optimizers.items():
            # A framework's `load_state_dict` separates an outer optimizer from the tables of the one inside it.
            for name in ("state", "param_groups"):
                table = self._tables.get(shared.get(f"{path}.{name}", ""))
                if table is not None and getattr(optimizer, name) is not table:
                    setattr(optimizer, name, table)
            groups = _get_groups(optimizer)
            count = sum(name.startswith(f"{path}.param_groups[") for name in keys)
            groups[:] = [*groups[:count], *({} for _ in range(count - len(groups)))]
            for index, group in enumerate(groups):
                name = f"{path}.param_groups[{index}]"
                groups[index] = self._tables[name] = self._tables.get(shared.get(name, ""), group)
                for key in [key for key in group if str(key) not in keys[name]]:
                    del group[key]
        self._refresh()
        for piece in self._list_state():
            del self._tables[piece.path][next(iter(piece.value))]

    def _reset(self, name: str, decoder: ExactDecoder) -> None:
        """Undo a change that the saved state does not have."""
        if self._initial.get(name) is None:
            path, _, label = name.rpartition(".")
            self._write(_Piece(_ATTRIBUTE, path, label, {label: MISSING}), {})
        else:
            piece, encoded = self._initial_values[name]
            self._write(piece._replace(value=decoder.decode(name, encoded)), {})

    def _write(self, piece: _Piece, kept: dict[int, Tensor]) -> None:
        """Put a piece in place. `kept` has the hyperparameter that stands for each decoded tensor."""
        target = self._graph.objects[piece.path]
        if piece.section in (_CONTENTS, _TENSOR):
            _write_piece(target, piece.value)
            return
        ((key, value),) = piece.value.items()
        if piece.section == _ATTRIBUTE:
            if value is not MISSING:
                object.__setattr__(target, key, value)
            elif key in read_attributes(target):
                object.__delattr__(target, key)
        elif piece.section == _GROUP and key == "params" and have_same_items(target.get(key, [None]), value):
            return
        elif piece.section == _GROUP and type(value) is Tensor and value.numel() == 1:
            # The script or a CUDA graph may refer to a learning rate that is a tensor.
            old = target.get(key)
            is_free = type(old) is Tensor and not any(old is tensor for tensor in kept.values())
            if id(value) not in kept and is_free and (old.shape, old.dtype) == (value.shape, value.dtype):
                old.detach().copy_(value)
                kept[id(value)] = old
            target[key] = kept.get(id(value), value)
        else:
            target[key] = value

    # Checks

    def compute_checksums(self) -> dict[str, str]:
        """Return a checksum of each part of the live state other than the groups, by a name for messages."""
        return self.start_checksums()()

    @reusable
    def start_checksums(self) -> Callable[[], dict[str, str]]:
        """Do as `compute_checksums`, but return a function for the result, which needs the reads of `defer_reads`."""
        self._refresh()
        outer = {f"{self._graph.paths[id(optimizer)]}.state" for optimizer in self._outer}
        values = {piece.name: piece.value for piece in self._list_attributes()}
        values |= self._name_state_values()
        pieces = [(piece, key) for piece in self._list_state() if piece.path in outer for key in piece.value]
        outside = [piece for piece, key in pieces if id(key) not in self._weight_ids and isinstance(key, nn.Parameter)]
        for name in _name_values(outside):
            del values[name]
        finish, initial = self._start_checksum(values), self._initial
        return cache(lambda: {name: v for name, v in finish().items() if name not in initial or v != initial[name]})

    def _checksum(self, values: Mapping[str, Any], *, with_strides: bool = False) -> dict[str, str]:
        return self._start_checksum(values, with_strides=with_strides)()

    def _start_checksum(self, values: Mapping[str, Any], *, with_strides: bool = False) -> Callable[[], dict[str, str]]:
        addresses, paths = Addresses(self._graph), self._graph.paths
        # Most values are single tensors, which are described together.
        items = zip(values.items(), map(id, values.values()), strict=True)
        single = {n: v for (n, v), key in items if type(v) is Tensor and key not in paths and not with_strides}
        texts = [_describe_tensor("Tensor", each.dtype, each.shape) for each in single.values()]
        groups = list_parts_of_each(single.values())
        others = [name for name in values if name not in single]
        for name in others:
            groups.append([])
            texts.append(_describe(values[name], self._graph, addresses, groups[-1], with_strides=with_strides))
        if self._device.type != "cpu" and not with_strides:  # Managed memory is restored on the device.
            groups = [[compress_part(part) if is_managed(part) else part for part in group] for group in groups]
        names, finish = [*single, *others], start_checksums(groups)

        def read() -> dict[str, str]:
            joined = map(str.encode, map(ascii, map(operator.add, texts, finish())))
            return dict(zip(names, map(xxhash.xxh3_64_hexdigest, joined), strict=True))

        return read

    def find_problems(self, *, is_full: bool = True) -> list[str]:
        """Describe the state that a recovery would not restore.

        The smallest piece of each new kind is copied as a test.

        Without `is_full`, the test runs only if `state_dict` has had to leave something out or to drop its plan.
        """
        try:
            if is_full or self._is_incomplete or self._is_test_due:
                self._is_test_due = False
                self._test_pieces()
        except Exception as error:  # An optimizer can run any code when it is read, and training must go on.
            self._problems[f"the optimizer state (reading it raised {error!r})"] = None
        return list(self._problems)

    def _test_pieces(self) -> None:
        pieces = self._list_pieces()
        values = read_state_values([piece.value for piece in pieces if piece.section == _STATE], self._graph)
        if values is not None and values.guards == self._tested_guards:  # The state has no new kind of piece.
            pieces = [piece for piece in pieces if piece.section != _STATE]
        self._tested_guards = values.guards if values is not None else None
        encoder = ExactEncoder(self._graph, self._modules)
        failures: dict[tuple[str, str], list[str]] = {}
        smallest: dict[str, tuple[int, _Piece]] = {}
        for piece in pieces:
            try:
                encoder.forget_shared()
                encoded = self._encode_checked(encoder, "", piece)
            except EncodingError as error:
                cause = f"a {error} cannot be copied"
                failures.setdefault((_find_subject(encoder, piece), cause), []).append(_name_owner(piece))
                continue
            if encoded.nbytes > _MAX_TESTED_BYTES:
                continue
            kind = piece.section + _DETAILS.sub("", encoded.text)
            if kind not in self._tested and (kind not in smallest or encoded.nbytes < smallest[kind][0]):
                smallest[kind] = (encoded.nbytes, piece)
        for kind, (_, piece) in smallest.items():
            self._tested.add(kind)
            if cause := self._test_copy(encoder, piece):
                failures.setdefault((_find_subject(encoder, piece), cause), []).append(_name_owner(piece))
        for (subject, cause), names in failures.items():
            if not any(text.startswith(f"{subject} ") and text.endswith(f"({cause})") for text in self._problems):
                self._problems[f"{subject} {summarize_names(names)} ({cause})"] = None

    def _test_copy(self, encoder: ExactEncoder, piece: _Piece) -> str:
        """Send a piece the way of a recovery, and return the problem, or an empty string."""
        try:
            encoder.forget_shared()
            encoded = _encode(encoder, "", piece)
            file = StateFile()
            file.write(PackedState({"text": encoded.text, "tensors": encoded.tensors}))
            decoder = ExactDecoder(self._graph, self._device, moves_managed=False)  # The device may have no room.
            copy = decoder.decode("", Encoded(**file.read()))
            checksums = self._checksum({"live": piece.value, "copy": copy}, with_strides=True)
        except Exception as error:  # A tensor class can raise anything.
            return f"copying it raised {type(error).__name__}"
        return "" if checksums["live"] == checksums["copy"] else "a copy differs from it"

    @property
    def is_plain(self) -> bool:
        """Whether `state_dict`, `torch.save`, a load of only weights and `load_state_dict` are certainly exact."""
        self._refresh()
        if len(self._optimizers) != len(self._outer) or not all(map(_has_plain_tables, self._outer)):
            return False
        states = (state for optimizer in self._outer for state in optimizer.state.values())
        tensors = [value for state in states for value in state.values() if isinstance(value, Tensor)]
        storages = _index_storages(tensors).keys() - _index_storages(_list_parameters(self._outer)).keys()
        is_separate = len(storages) == sum(len(list_dense_parts(tensor)) for tensor in tensors)
        return is_separate and not self._list_changed()


def _unwrap(optimizer: Any) -> Any:
    """Return the optimizer inside a framework's wrappers, whose own attributes belong to the process."""
    if type(optimizer).__module__.partition(".")[0] in _WRAPPER_PACKAGES:
        for inner in vars(optimizer).values():
            if _get_groups(inner) is _get_groups(optimizer):
                return _unwrap(inner)
    return optimizer


def _get_table(optimizer: Any, name: str, cls: type) -> Any:
    """Return an optimizer's dict or list, or an empty one. A wrapper may lack it, or raise while it is not set up."""
    with suppress(Exception):
        if isinstance(table := getattr(optimizer, name), cls):
            return table
    return cls()


def _get_state(optimizer: Any) -> dict[Any, Any]:
    state: dict[Any, Any] = _get_table(optimizer, "state", dict)
    return state


def _get_groups(optimizer: Any) -> list[dict[Any, Any]]:
    groups: list[Any] = _get_table(optimizer, "param_groups", list)
    return groups if not groups or isinstance(groups[0], dict) else []


def _list_parameters(optimizers: Iterable[Any]) -> list[Tensor]:
    return [p for optimizer in optimizers for group in _get_groups(optimizer) for p in group.get("params", ())]


def _index_storages(values: Iterable[Any]) -> dict[int, object]:
    """Return the memory of the values that are tensors, by its ID."""
    parts = (part for value in values if isinstance(value, Tensor) for part in list_dense_parts(value))
    return {id(storage): storage for storage in (part.untyped_storage() for part in parts if type(part) is Tensor)}


def _list_items(path: str, container: Any) -> list[tuple[str, Any]]:
    """Return the items of a container with paths that are the same in every process. A set has no such order."""
    if isinstance(container, kinds.DICTS):
        items = enumerate(container.items())
        return [(f"{path}[{key if type(key) is str else index!r}]", item) for index, (key, item) in items]
    if isinstance(container, list | tuple | deque):
        return [(f"{path}[{index}]", item) for index, item in enumerate(container)]
    return []


def _name_values(pieces: Iterable[_Piece]) -> dict[str, Any]:
    """Return the values in some items of the state, by names such as `model.weight (exp_avg)`."""
    values = {}
    for _, path, label, item in pieces:
        (state,) = item.values()
        suffix = "" if path == "optimizers[0].state" else f" of {path.removesuffix('.state')}"
        for index, (key, value) in enumerate(state.items() if isinstance(state, dict) else [("state", state)]):
            values[f"{label} ({key if type(key) is str else _label_key(key, index)}{suffix})"] = value
    return values


def _label_key(key: object, index: int) -> str:
    """Return a name for a key that is the same in every process, which a number may not be."""
    return key if type(key) is str else f"#{index}"


def _read_variables(owner: Any) -> dict[str, Any]:
    """Return the attributes of an object, without an optimizer's tables and without process-local values."""
    attributes = read_attributes(owner)
    if not hasattr(owner, "param_groups"):
        return attributes
    return {
        name: value
        for name, value in attributes.items()
        if not isinstance(value, _TABLES.get(name, ())) and not is_bookkeeping(name)
        if not (callable(value) and callable(getattr(type(owner), name, None)))  # A scheduler wraps `step`.
    }


def _encode(encoder: ExactEncoder, name: str, piece: _Piece) -> Encoded:
    return (encoder.encode_copy if piece.section == _TENSOR else encoder.encode)(name, piece.value)


def _read_piece(value: Any) -> Any:
    """Return the contents of a mutable object. A tensor gives new views, because it would be encoded as its path."""
    return [part.detach() for part in list_dense_parts(value)] if isinstance(value, Tensor) else read_contents(value)


def _write_piece(target: Any, contents: Any) -> None:
    if isinstance(target, Tensor) and [part.shape for part in list_dense_parts(target)] != [p.shape for p in contents]:
        (target.data,) = contents  # A step has resized it, and may have moved it to another device.
    else:
        write_contents(target, contents)


def _describe(
    root: Any, graph: ObjectGraph, addresses: Addresses, tensors: list[Tensor], *, with_strides: bool = False
) -> str:
    """Return the types, shapes and scalars in a value, and add its dense tensors to a list.

    This shares no code with the encoder, so that it reveals the values that the encoder loses.
    """
    seen: dict[int, tuple[int, object]] = {}

    def describe(value: Any) -> str:
        cls = type(value)
        if path := graph.paths.get(value if cls is int else id(value)):
            return path
        kind = classify_type(cls)
        if kind is Kind.VALUE:
            return str(value.type) if cls is torch.device else repr(addresses.locate(value) or value)
        if kind in (Kind.TENSOR, Kind.ARRAY):
            tensors.extend(parts := _list_readable_parts(value))
            is_strided = with_strides and getattr(value, "layout", None) is torch.strided
            strides = [part.stride() for part in parts if is_strided]
            return _describe_tensor(cls.__name__, value.dtype, tuple(value.shape), *strides)
        if kind is not Kind.TUPLE and id(value) in seen:
            return f"#{seen[id(value)][0]}"
        if kind is not Kind.TUPLE:
            seen[id(value)] = (len(seen), value)
        items = list(map(describe, _list_children(value, kind)))  # noqa: F821 - It is deleted only at the end.
        return f"{cls.__name__}({', '.join(sorted(items) if isinstance(value, set | frozenset) else items)})"

    try:
        return describe(root)
    finally:
        del describe  # The function refers to itself, which would keep the tensors alive.


@lru_cache(maxsize=4096)
def _describe_tensor(class_name: str, dtype: object, shape: tuple[int, ...], *strides: tuple[int, ...]) -> str:
    return f"{class_name} {dtype} {tuple(shape)} {list(strides)}"


def _list_readable_parts(value: Any) -> list[Tensor]:
    """Return the memory of a tensor or an array, unless its class hides it. The encoder reports such a class."""
    with suppress(Exception):
        return [part for part in list_parts(value) if type(part).__torch_dispatch__ is Tensor.__torch_dispatch__]
    return []


def _list_children(value: Any, kind: Kind) -> list[Any]:
    if kind is Kind.GENERATOR:
        return [kinds.read_generator(value)]
    if kind in (Kind.CONTAINER, Kind.TUPLE):
        return [*(value.items() if isinstance(value, kinds.DICTS) else value), getattr(value, "maxlen", None)]
    has_attributes = kind in (Kind.OBJECT, Kind.FOREIGN) or is_plain_object(value)
    return list(read_attributes(value).items()) if has_attributes else []


def _find_subject(encoder: ExactEncoder, piece: _Piece) -> str:
    """Return the start of a message about a piece, with the key that cannot be encoded."""
    if piece.section != _STATE:
        return f"the hyperparameter {piece.label!r} of" if piece.section == _GROUP else "the optimizer attribute"
    (state,) = piece.value.values()
    if isinstance(state, dict):
        for key, value in state.items():
            try:
                encoder.encode("", value)
            except EncodingError:
                return f"the optimizer state {key!r} of"
    return "the optimizer state of"


def _name_owner(piece: _Piece) -> str:
    return {_STATE: piece.label, _GROUP: piece.path}.get(piece.section, piece.name)


def _has_plain_tables(optimizer: Any) -> bool:
    """Return whether the methods of `Optimizer` save and load the state and the groups without changing them."""
    methods = ("state_dict", "load_state_dict")
    if any(getattr(type(optimizer), name, None) is not getattr(Optimizer, name) for name in methods):
        return False
    if not all(name in vars(optimizer) for name in ("state", "param_groups")) or has_state_dict_hooks(optimizer):
        return False
    groups = {id(parameter): group for group in optimizer.param_groups for parameter in group["params"]}
    # ZeRO-3 fills the groups only for a step, a save or a load.
    groups = groups or {id(parameter): optimizer.defaults for parameter in optimizer.state}
    for parameter, state in optimizer.state.items():
        if id(parameter) not in groups or type(state) is not dict:
            return False
        is_step_cast = groups[id(parameter)].get("fused") or groups[id(parameter)].get("capturable")
        for key, value in state.items():
            if not isinstance(value, Tensor):
                is_kept = type(value) in SCALAR_TYPES - {str}  # A string is loaded as the text of a generator.
            elif type(get_local_tensor(value)) is not Tensor or value.layout is not torch.strided:
                is_kept = False
            elif key == "step":
                is_kept = value.dtype is torch.float32 or not is_step_cast
            else:
                is_kept = (value.dtype, value.device) == (parameter.dtype, parameter.device)
            if not is_kept or type(key) is not str:
                return False
    values = [value for group in optimizer.param_groups for key, value in group.items() if key != "params"]
    return _is_simple(values, allows_tensors=True)


def _is_simple(value: Any, *, allows_tensors: bool = False) -> bool:
    if type(value) in (list, tuple):
        return all(_is_simple(item, allows_tensors=allows_tensors) for item in value)
    return type(value) in SCALAR_TYPES or type(value) is torch.dtype or (allows_tensors and type(value) is Tensor)
