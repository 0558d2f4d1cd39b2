"""`OptimizerState`: copies optimizers exactly, without pickle and without their `state_dict` methods.

These methods cast dtypes, omit attributes, and raise for some sharded optimizers. Here an optimizer is a list of
pieces. An object that existed before training is loaded in place, because other objects may refer to it. So is state
that the set-up has created, because a CUDA graph may have its addresses, unless training has replaced it. The script
may still use those tensors, with their first values.
"""

from __future__ import annotations

import json
import re
import sys
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.state.dtensors import get_local_tensor
from disttrain_runtime.recovery.tracking.classes import read_attributes
from disttrain_runtime.recovery.tracking.encoding import Encoded, EncodingError, is_plain_object
from disttrain_runtime.recovery.tracking.exact_encoding import ExactDecoder, ExactEncoder
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES
from disttrain_runtime.recovery.tracking.optimizer_pieces import (
    ATTRIBUTE,
    GROUP,
    STATE,
    OptimizerPieces,
    Piece,
    encode_piece,
    get_groups,
    get_state,
    index_storages,
    is_simple,
    list_items,
    list_parameters,
    name_values,
    unwrap_optimizer,
)
from disttrain_runtime.recovery.tracking.optimizer_plan import OptimizerPlan, read_state_values
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.watchers import have_same_items
from disttrain_runtime.serialization.digests import iterate_leaves, summarize_names
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.serialization.parts import list_dense_parts
from disttrain_runtime.system.lookups import reusable
from disttrain_runtime.torch_compat.optimizers import has_state_dict_hooks

_MAX_TESTED_BYTES = 128 * 1024 * 1024
"""The device may have no room for a copy of a larger piece, such as the moments of ZeRO's flat master weights."""
_DETAILS = re.compile(r'\["(path|id|label|address|storage of)", "[^"]*"|-?\b\d[\d.e+-]*(, )?')
"""The details in which two encoded pieces of the same kind may differ."""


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
        known = self._pieces.weight_ids | {id(parameter) for module in modules for parameter in module.parameters()}
        parameters = [] if roots.is_opaque else list_parameters(self._pieces.outer)
        self._pieces.external = {id(parameter): parameter for parameter in parameters if id(parameter) not in known}
        self._first_storages: dict[str, list[weakref.ref[torch.UntypedStorage]]] = {}
        """The memory of each item of the state that the set-up has created."""
        with suppress(Exception):  # An optimizer can run any code when it is read, and training must go on.
            live = self._pieces.read_state_memory().items()
            self._first_storages = {name: [weakref.ref(t.untyped_storage()) for t in each] for name, each in live}

    def _build(self, given: list[Any], *, is_late: bool) -> None:
        self._pieces = OptimizerPieces(self._roots, self._device, self._modules, given, is_late=is_late)
        if self._pieces.problem:
            self._problems[self._pieces.problem] = None
        self._plan: OptimizerPlan | None = None
        self._has_reused_plan = False
        self._tested_guards: list[object] | None = None
        """The guards of the state when it was last tested."""

    @reusable
    def _refresh(self) -> OptimizerPieces:
        """Return the pieces of the optimizers that the script has now."""
        given, earlier = list(self._roots.get_optimizers()), self._pieces
        if not have_same_items(given, earlier.given):
            stepped = [optimizer for optimizer in map(unwrap_optimizer, given) if get_state(optimizer)]
            self._build(given, is_late=any(not type(o).__module__.startswith("torch.optim.") for o in stepped))
            self._pieces.external = earlier.external
        self._pieces.refresh()
        return self._pieces

    def list_ids(self) -> set[int]:
        """Return the IDs of the optimizers, including the inner ones."""
        return set(map(id, self._pieces.optimizers.values()))

    def list_initial_tensors(self) -> dict[str, Tensor]:
        """Return the optimizers' own tensors that are loaded in place, by their paths."""
        return {path: value for path, value in self._pieces.mutable.items() if isinstance(value, Tensor)}

    def list_created_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that a load replaces, by names that are the same in every process."""
        named = self._refresh()
        keyed = [piece for piece in named.list_attributes() if piece.section == ATTRIBUTE]
        keyed += [*named.list_groups(), *named.list_state()]
        values = [(piece.name, value) for piece in keyed for value in piece.value.values()]
        values += [item for path, value in named.mutable.items() for item in list_items(f"{path}[...]", value)]
        tensors, seen = {}, dict.fromkeys(named.graph.paths)
        for name, value in values:
            if type(value) in SCALAR_TYPES or (identity := id(value)) in seen:
                continue
            seen[identity] = None
            if type(value) is Tensor or isinstance(value, Tensor):
                tensors[name] = value
            else:
                has_attributes = type(value) is not dict and is_plain_object(value)
                values += list_items(name, read_attributes(value) if has_attributes else value)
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
        return name_values(self._refresh().list_state())

    def list_learning_rates(self) -> list[float | Tensor]:
        """Return the learning rate of each group that has one."""
        groups = (group for optimizer in self._roots.get_optimizers() for group in get_groups(optimizer))
        return [group["lr"] for group in groups if isinstance(group.get("lr"), int | float | Tensor)]

    def _list_pieces(self) -> list[Piece]:
        named = self._refresh()
        return [*named.list_changed(), *named.list_groups(), *named.list_state()]

    # Other processes

    def state_dict(self) -> dict[str, Any]:
        """Return the state with views of the live tensors, and without the pieces that `find_problems` names."""
        pieces = self._list_pieces()
        encoder = ExactEncoder(self._pieces.graph, self._modules)
        first = len([piece for piece in pieces if piece.section != STATE])
        encoded = self._encode_pieces(encoder, pieces[:first], 0)
        texts, groups = self._encode_state(encoder, pieces[first:], first)
        texts, groups = [each.text for each in encoded] + texts, [each.tensors for each in encoded] + groups
        initial = [self._pieces.initial.get(piece.name) for piece in pieces[:first]] + [None] * (len(pieces) - first)
        rows = [[*piece[:3], *rest] for piece, *rest in zip(pieces, texts, initial, strict=True)]
        tensors = {index: group for index, group in enumerate(groups) if group}
        paths, tables = self._pieces.graph.paths, self._pieces.tables
        return {
            "classes": {path: type(optimizer).__name__ for path, optimizer in self._pieces.optimizers.items()},
            "shared": {path: paths[id(table)] for path, table in tables.items() if paths[id(table)] != path},
            "pieces": json.dumps(rows),
            "tensors": tensors,
            "replaced": json.dumps(self._list_replaced(pieces, groups)),
        }

    def _list_replaced(self, pieces: Sequence[Piece], groups: Sequence[Sequence[Tensor]]) -> list[int]:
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
        self, encoder: ExactEncoder, pieces: Sequence[Piece], first_index: int
    ) -> tuple[list[str], list[list[Tensor]]]:
        """Return the text and the tensors of each item of the state, from a new plan if a guard has failed."""
        values = read_state_values([piece.value for piece in pieces], self._pieces.graph)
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

    def _encode_pieces(self, encoder: ExactEncoder, pieces: Sequence[Piece], first_index: int) -> list[Encoded]:
        encoded = []
        for index, piece in enumerate(pieces, first_index):
            try:
                encoded.append(self._pieces.encode_checked(encoder, str(index), piece))
            except EncodingError:
                encoded.append(Encoded())
                self._is_incomplete = True
        return encoded

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a copy of the result of `state_dict`.

        Raises:
            RecoveryError: The state belongs to other optimizers, parameters or shards.
        """
        named = self._refresh()
        classes = {path: type(optimizer).__name__ for path, optimizer in named.optimizers.items()}
        if classes != state["classes"]:
            saved, live = (", ".join(names.values()) or "none" for names in (state["classes"], classes))
            raise RecoveryError(f"the saved state is that of other optimizers ({saved}) than this process has ({live})")
        rows = [
            (Piece(section, path, label, None), text, initial)
            for section, path, label, text, initial in json.loads(state["pieces"])
        ]
        decoder = ExactDecoder(named.graph, self._device)
        name = "the groups"
        try:
            storages = self._match_storages(rows, state["tensors"])
            for index in json.loads(state.get("replaced", "[]")):  # 0.7.0 has not recorded them.
                storages.pop(index, None)
            named.prepare_tables([piece for piece, _, _ in rows], state["shared"])
            saved_names = {piece.name for piece, _, _ in rows}
            for name in [piece.name for piece in named.list_changed() if piece.name not in saved_names]:
                named.reset(name, decoder)
            kept: dict[int, Tensor] = {}
            for index, (piece, text, initial) in enumerate(rows):
                name = piece.name
                if text:
                    encoded = Encoded(text, state["tensors"].get(index, []))
                    value = decoder.decode_into(str(index), encoded, storages.pop(index, ()))
                    named.write(piece._replace(value=value), kept)
                if piece.section not in (STATE, GROUP):  # This process may have started from a loaded value.
                    named.initial[name] = initial
        except (LookupError, TypeError, ValueError, AttributeError, RuntimeError) as error:
            raise RecoveryError(f"{name} does not fit the optimizer of this process ({error!r})") from error

    def _match_storages(
        self, rows: Sequence[tuple[Piece, str, object]], tensors: Mapping[int, Sequence[Tensor]]
    ) -> dict[int, list[Tensor]]:
        """Return the live memory for each saved item of the state, or nothing if any live item has another form."""
        indices = {piece.name: index for index, (piece, _, _) in enumerate(rows) if piece.section == STATE}
        try:
            memory = self._pieces.read_state_memory()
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

    # Checks

    def compute_checksums(self) -> dict[str, str]:
        """Return a checksum of each part of the live state other than the groups, by a name for messages."""
        return self.start_checksums()()

    @reusable
    def start_checksums(self) -> Callable[[], dict[str, str]]:
        """Do as `compute_checksums`, but return a function for the result, which needs the reads of `defer_reads`."""
        named = self._refresh()
        outer = {f"{named.graph.paths[id(optimizer)]}.state" for optimizer in named.outer}
        values = {piece.name: piece.value for piece in named.list_attributes()}
        values |= self._name_state_values()
        pieces = [(piece, key) for piece in named.list_state() if piece.path in outer for key in piece.value]
        outside = [piece for piece, key in pieces if id(key) not in named.weight_ids and isinstance(key, nn.Parameter)]
        for name in name_values(outside):
            del values[name]
        finish, initial = named.start_checksum(values), named.initial
        return cache(lambda: {name: v for name, v in finish().items() if name not in initial or v != initial[name]})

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
        values = read_state_values([piece.value for piece in pieces if piece.section == STATE], self._pieces.graph)
        if values is not None and values.guards == self._tested_guards:  # The state has no new kind of piece.
            pieces = [piece for piece in pieces if piece.section != STATE]
        self._tested_guards = values.guards if values is not None else None
        encoder = ExactEncoder(self._pieces.graph, self._modules)
        failures: dict[tuple[str, str], list[str]] = {}
        smallest: dict[str, tuple[int, Piece]] = {}
        for piece in pieces:
            try:
                encoder.forget_shared()
                encoded = self._pieces.encode_checked(encoder, "", piece)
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

    def _test_copy(self, encoder: ExactEncoder, piece: Piece) -> str:
        """Send a piece the way of a recovery, and return the problem, or an empty string."""
        try:
            encoder.forget_shared()
            encoded = encode_piece(encoder, "", piece)
            file = StateFile()
            file.write(PackedState({"text": encoded.text, "tensors": encoded.tensors}))
            decoder = ExactDecoder(
                self._pieces.graph, self._device, moves_managed=False
            )  # The device may have no room.
            copy = decoder.decode("", Encoded(**file.read()))
            checksums = self._pieces.checksum({"live": piece.value, "copy": copy}, with_strides=True)
        except Exception as error:  # A tensor class can raise anything.
            return f"copying it raised {type(error).__name__}"
        return "" if checksums["live"] == checksums["copy"] else "a copy differs from it"

    @property
    def is_plain(self) -> bool:
        """Whether `state_dict`, `torch.save`, a load of only weights and `load_state_dict` are certainly exact."""
        named = self._refresh()
        if len(named.optimizers) != len(named.outer) or not all(map(_has_plain_tables, named.outer)):
            return False
        states = (state for optimizer in named.outer for state in optimizer.state.values())
        tensors = [value for state in states for value in state.values() if isinstance(value, Tensor)]
        storages = index_storages(tensors).keys() - index_storages(list_parameters(named.outer)).keys()
        is_separate = len(storages) == sum(len(list_dense_parts(tensor)) for tensor in tensors)
        return is_separate and not named.list_changed()


def _find_subject(encoder: ExactEncoder, piece: Piece) -> str:
    """Return the start of a message about a piece, with the key that cannot be encoded."""
    if piece.section != STATE:
        return f"the hyperparameter {piece.label!r} of" if piece.section == GROUP else "the optimizer attribute"
    (state,) = piece.value.values()
    if isinstance(state, dict):
        for key, value in state.items():
            try:
                encoder.encode("", value)
            except EncodingError:
                return f"the optimizer state {key!r} of"
    return "the optimizer state of"


def _name_owner(piece: Piece) -> str:
    return {STATE: piece.label, GROUP: piece.path}.get(piece.section, piece.name)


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
    return is_simple(values, allows_tensors=True)
