"""`StateTracker`: finds the state that training changes, and encodes and loads it. It never communicates.

An entry is a variable that was assigned to, or an object that was changed in place, since the tracker was created. Only
entries are copied, sent and saved, because another process gets everything else by running the script. A `Carrier`
finds, reads and writes the entries of each kind, and the tracker decides their order.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.state.carriers.base import Carrier, LostEntryError, classify_part
from disttrain_runtime.recovery.state.carriers.containers import Containers, Items
from disttrain_runtime.recovery.state.carriers.hooks import Hooks
from disttrain_runtime.recovery.state.carriers.state_dicts import StateDicts
from disttrain_runtime.recovery.state.carriers.streams import Contents, OpenedFiles, Positions
from disttrain_runtime.recovery.state.carriers.tensors import Tensors
from disttrain_runtime.recovery.state.carriers.variables import Variables
from disttrain_runtime.recovery.tracking import holders, kinds, outputs, plain, tables
from disttrain_runtime.recovery.tracking.adapters import ExternalParameters, Modes
from disttrain_runtime.recovery.tracking.clocks import ClockChange, describe_clock
from disttrain_runtime.recovery.tracking.contents import read_contents
from disttrain_runtime.recovery.tracking.decoding import Decoder
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder
from disttrain_runtime.recovery.tracking.functions import Closures, MissingFunctionError
from disttrain_runtime.recovery.tracking.graph import is_inside
from disttrain_runtime.recovery.tracking.kinds import Kind, classify
from disttrain_runtime.recovery.tracking.other_optimizers import OtherOptimizers, list_parameters
from disttrain_runtime.recovery.tracking.roots import StateRoots, build_graph, has_groups, walk_roots
from disttrain_runtime.recovery.tracking.shares import Shares
from disttrain_runtime.recovery.tracking.untracked import UntrackedChanges
from disttrain_runtime.serialization.digests import SMALL_BYTES
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters

Losses = dict[str, Deviation]
"""The kind of each loss, by a noun phrase that describes it."""
MODES = "training modes"
MISSING_FUNCTION = "(the script no longer has a function that training has put there)"
_OTHER_OPTIMIZERS = "the other optimizers"
OWN_SHARE = "(it may depend on the number of ranks)"
_MISFITS = (LookupError, TypeError, ValueError, AttributeError)


class StateTracker:
    """Tracks the objects that are reachable from some roots. Create it when they are set up, before the first step.

    Attributes:
        graph: The objects of the set-up that are tracked or excluded.
        tensors: The carrier of its tensors and arrays.
        hooks: The carrier of their hooks.
        clock: Describes the clock of this process, for `convert_clocks` in another.
        shares: Decides which datasets and samplers a load keeps after a resize.
        loaded_data: The keys of the entries in which a load has put another process's dataset or sampler.
        copied_ids: The IDs of the objects that training has created and that the last `encode` has copied.
        has_copied_data: Whether a dataset or a sampler is among them.
        covered: The paths of the objects whose state dicts the last `encode` has copied. Nothing in them is reported.
    """

    def __init__(self, roots: StateRoots, device: torch.device, optimizer_ids: Collection[int] = ()) -> None:
        """Start tracking.

        `optimizer_ids` has the optimizers inside the roots' optimizers, which are copied with them.
        """
        self.roots = roots
        self._device = device
        self._step = self._num_reviews = self._num_known_entries = 0
        self.copied_ids: set[int] = set()
        self.has_copied_data = False
        self.covered: list[str] = []
        self.loaded_data: set[str] = set()
        self._data_keys: set[str] = set()
        """The loaded entries with a new dataset or sampler, for which this process may have kept its own."""
        graph = self.graph = walk_roots(roots)
        self._other_optimizers: OtherOptimizers | None = None
        parameters, external = self._complete_graph(optimizer_ids)
        self.tensors = Tensors(graph, parameters, external, functools.partial(_list_weight_paths, roots, graph.paths))
        self._variables = Variables(graph, roots.excluded.values(), roots.is_restored)
        self._containers = Containers(graph)
        self._items = Items(graph, self._containers)
        self._state_dicts = StateDicts(graph, roots.is_restored)
        self._positions, self._contents = Positions(graph), Contents(graph)
        self._streams = (OpenedFiles(graph, self._variables), self._positions, self._contents)
        wrappers = {path: value for path, value in roots.excluded.items() if isinstance(value, nn.Module)}
        self.hooks = Hooks(graph, {**wrappers, **graph.list_modules()}, parameters, roots.name_optimizers)
        self._encoded_keys: Collection[str] = ()
        self._carriers: tuple[Carrier, ...] = (
            self.tensors, self._containers, self._items, self._state_dicts, *self._streams, self.hooks, self._variables,
        )  # fmt: skip
        """The first one that takes a key carries that entry."""
        self._untracked = UntrackedChanges(graph, roots)
        self.shares = Shares(graph)
        self.clock = describe_clock(item for variables in self._variables.seen.values() for item in variables.items())

    def _complete_graph(self, optimizer_ids: Collection[int]) -> tuple[dict[str, Tensor], list[Tensor]]:
        """Add what no root leads to. Return the models' parameters by their paths, and the other trained ones."""
        graph, roots = self.graph, self.roots

        def add_loaders() -> None:
            resources = graph.by_kind[Kind.RESOURCE].items()
            graph.add(roots.track_loaders({path: v for path, v in resources if issubclass(type(v), DataLoader)}))

        add_loaders()
        if roots.finds_optimizers and not roots.is_opaque:
            self._other_optimizers = OtherOptimizers(graph.paths, optimizer_ids)
            if not self._other_optimizers.is_empty:
                graph.add({_OTHER_OPTIMIZERS: self._other_optimizers})
        parameters = [] if roots.is_opaque else _list_parameters(roots.models.values())
        restored = _list_parameters(value for value in roots.excluded.values() if isinstance(value, nn.Module))
        restored += [part for model in roots.models.values() for part in (roots.get_partitions(model) or {}).values()]
        known = {*map(id, parameters), *map(id, restored)}
        optimizers = [] if roots.is_opaque else roots.get_optimizers()
        if external := [p for optimizer in optimizers for p in list_parameters(optimizer) if id(p) not in known]:
            adapter = ExternalParameters(external, roots.get_optimizers)
            graph.add(
                {"parameters outside the model": tuple(external), "the optimizer state outside the model": adapter}
            )
        graph.add_rest()
        add_loaders()  # The classes may hold further ones.
        own = [value for value in graph.by_kind[Kind.OBJECT].values() if isinstance(value, Optimizer)]
        if auxiliary := [p for optimizer in own for p in list_parameters(optimizer) if id(p) not in known]:
            graph.add({"the gradients outside the model": ExternalParameters(auxiliary, tuple)})
        graph.add_plain()
        tables.current = weakref.ref(graph.tables)
        if roots.has_modes:
            graph.add({MODES: Modes(list(graph.list_modules().values()), parameters)})
        return {graph.paths[id(parameter)]: parameter for parameter in parameters}, external

    def _find_carrier(self, key: str) -> Carrier:
        return next(carrier for carrier in self._carriers if carrier.takes(key))

    # Finding changes

    @property
    def keys(self) -> set[str]:
        """The keys of the entries so far, apart from positions and the contents of holders."""
        return {key for carrier in self._carriers for key in carrier.changed}

    def begin_review(self, step: int) -> None:
        """Find the changes up to a sync point. Nothing can be loaded afterward."""
        is_new = step != self._step
        self._step = step
        self._num_reviews += is_new
        for carrier in self._carriers:
            carrier.begin_review(self._num_reviews)
        self.find_changes(is_full=True, is_deep=is_new and self._num_reviews == 1)
        # Walking all objects again is costly, and initial tensors are usually replaced early.
        if len(self.keys) > self._num_known_entries or (is_new and self._num_reviews.bit_count() == 1):
            self._num_known_entries = len(self.keys)
            self._forget_unreachable()

    def find_changes(self, *, is_full: bool, is_deep: bool = False) -> None:
        """Add an entry for everything but the weights that has changed for the first time.

        Args:
            is_full: Whether to compare the values of tensors and arrays, and not only their version counters.
            is_deep: Whether to compare the large ones and the items of large containers too, which a save needs.
        """
        for carrier in self._carriers:
            carrier.find_changes(is_full=is_full, is_deep=is_deep)

    def _forget_unreachable(self) -> None:
        """Drop the initial tensors that the script has replaced, as in an average that is not in place."""
        if self.tensors.constants.checksums and self.keys - {MODES}:
            reachable = build_graph(self.roots)
            reachable.add_plain()
            if reachable.data <= self.graph.data:  # Otherwise a container has grown so large that it was not searched.
                # `load_state_dict` may have made copies, and a later load refers to the originals.
                self.tensors.forget_unreachable(reachable, [] if self._num_reviews else self._state_dicts.list_owners())

    # Other processes

    def get_value(self, key: str) -> Any:
        """Return the object that an entry stands for now."""
        return self._find_carrier(key).get_value(key)

    def locate(self, key: str) -> tuple[Any, str | None]:
        """Return the `Scope.owner` and the name of an entry's variable, or else the entry's object and None."""
        if (carrier := self._find_carrier(key)) is self._items:
            return self.graph.objects.get(key.removesuffix(carrier.suffix), self.graph.unentered), None
        if carrier is not self._variables:
            return carrier.get_value(key), None
        scope, name = self.graph.find_variable(key)
        return scope.owner, name

    def encode(self, *, abridge: bool = False, keys: Iterable[str] | None = None) -> tuple[dict[str, Encoded], Losses]:
        """Return the entries without copying their tensors, and the ones that cannot be encoded."""
        entries = self._sort(keys if keys is not None else self._list_carried_keys(abridge=abridge))
        return self._encode(entries, abridge=abridge, is_whole=keys is None)

    def _encode(
        self, entries: dict[str, Carrier], *, abridge: bool, is_whole: bool
    ) -> tuple[dict[str, Encoded], Losses]:
        get_anchors, name_hook = functools.cache(self.tensors.find_anchors), self.hooks.create_namer(entries)
        live, closures = self.roots.get_live(), Closures(self.graph, self.roots.is_carried)
        encoder = Encoder(
            self.graph, read_contents, get_anchors, abridge=abridge, live=live, closures=closures, name_hook=name_hook
        )
        encoded: dict[str, Encoded] = {}
        lost: Losses = {}
        covered: list[str] = []
        for key, carrier in entries.items():
            if carrier in self._streams and (is_inside(key, covered) or self.roots.is_restored(carrier.get_value(key))):
                continue
            try:
                if (entry := carrier.read(key, encoder)) is not None:
                    encoded[key] = entry
                    covered += [key.removesuffix(carrier.suffix)] if carrier is self._state_dicts else []
            except LostEntryError as error:
                if not is_inside(key, covered):
                    lost[f"{self.describe(key)} ({error})"] = self._weigh(key, error.kind)
        for key, kind in self._variables.drop_flags(entries, encoded, covered).items():
            lost[f"{self.describe(key)} (its owner has created something that cannot be copied)"] = kind
        if is_whole:
            detached = closures.list_detached()
            if refused := self.hooks.list_refused(entries, encoded, detached):  # Their handles must not be copied.
                rest = {key: carrier for key, carrier in entries.items() if key not in refused}
                return self._encode(rest, abridge=abridge, is_whole=True)
            for key in sorted(detached & encoded.keys()):
                cause = "its function shares a variable with other code that may change it"
                lost[f"{self.describe(key)} ({cause})"] = self._weigh(key, Deviation.INCOMPLETE)
            self._encoded_keys = set(encoded)
            self.covered, self.copied_ids = covered, encoder.list_new_ids(object)
            has_tables = any(entry.has_tables for entry in encoded.values())
            self.has_copied_data = has_tables or bool(encoder.list_new_ids(Dataset) or encoder.list_new_ids(Sampler))
        return encoded, lost

    def _weigh(self, key: str, kind: Deviation) -> Deviation:
        """Return the kind of an entry's loss, given its kind if the next step reads the entry."""
        return Deviation.REPORTING if self.roots.is_overwritten(key.rpartition("=")[2]) else kind

    def _list_changed_foreign(self) -> dict[str, Any]:
        """Return the objects of libraries that have an entry as one of their attributes."""
        if not (foreign := self.graph.by_kind[Kind.FOREIGN]):
            return {}
        owners = {
            self.describe(key).rpartition(".")[0] for key in self.keys - self.graph.by_kind[Kind.GENERATOR].keys()
        }
        return {path: value for path, value in foreign.items() if path.removeprefix("__main__.") in owners}

    def _list_carried_keys(self, *, abridge: bool) -> list[str]:
        """Return the keys, except for objects that have turned out to be clients, by connecting on first use."""
        changed = self._list_changed_foreign().items()
        services = [path for path, value in changed if classify(value) is Kind.RESOURCE and not plain.is_plain(value)]
        keys = (key for carrier in self._carriers for key in carrier.list_keys(abridge=abridge))
        return [key for key in keys if not (services and is_inside(key, services))]

    def _sort(self, keys: Iterable[str]) -> dict[str, Carrier]:
        """Return keys in the order of loading: tensors, to which a state dict may refer, state dicts, the rest, hooks.

        `load_state_dict` thus finds its object as the set-up has left it, and the attributes add the state that it
        leaves out.
        """
        carriers = {key: self._find_carrier(key) for key in sorted(keys)}
        ranks: dict[Carrier, int] = {self.tensors: 0, self._state_dicts: 1, self.hooks: 3}
        return dict(sorted(carriers.items(), key=lambda item: ranks.get(item[1], 2)))

    def is_loaded_by_owner(self, key: str) -> bool:
        """Return whether an entry is given to a method, which may copy its tensors into other ones."""
        return key.endswith((StateDicts.suffix, Items.suffix)) or key in self.graph.by_kind[Kind.ADAPTER]

    def is_consumed(self, key: str) -> bool:
        """Return whether an entry has the contents of a queue or of a file in memory, which reading changes."""
        return self._contents.takes(key) and holders.is_consumed(self.graph.objects.get(key.rpartition(".")[0]))

    def is_comparable(self, key: str) -> bool:
        """Return whether an entry has the same tensors after a load. `load_state_dict` may copy or share them."""
        return key != MODES and key not in self._data_keys and not is_inside(key, self._state_dicts.list_owners())

    def find_undecodable(self, entries: Mapping[str, Encoded]) -> Losses:
        """Describe the entries that `load` would refuse. Nothing is changed, and large ones are not tried."""
        decoder = Decoder(self.graph, self._device, self.roots.get_live(), is_trial=True)
        failures = {}
        for key, carrier in self._sort(entries).items():
            if carrier is self.tensors or key.endswith(Positions.suffix):
                continue
            if entries[key].is_abridged or entries[key].nbytes > SMALL_BYTES:
                break  # Later entries may refer to objects in this one.
            try:
                decoder.decode(key, entries[key])
            except _MISFITS:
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
        graph = self.graph
        entries = {key: entry for key, entry in entries.items() if not self._is_obsolete(key, entry)}
        self.tensors.constants.accept(_list_weight_paths(self.roots, graph.paths))  # The client has loaded them.
        # Whatever has changed in this process, such as in a batch that the client has repeated, is not state.
        self.find_changes(is_full=True, is_deep=True)
        current = {key: self._variables.get_value(key) for key in self._variables.changed}
        current |= {key: kinds.copy_items(v) for key, v in graph.by_kind[Kind.CONTAINER].items() if key in entries}
        current |= {key: array.copy() for key, array in graph.object_arrays.items() if key in entries}
        loaded = [(o, list(o.param_groups)) for o in graph.by_kind[Kind.OBJECT].values() if has_groups(o)]
        for carrier in self._carriers:
            carrier.reset()
        decoder = Decoder(graph, self._device, self.roots.get_live())
        failures: Losses = {}
        list_data_in_use = functools.cache(plain.list_data_in_use)

        def keeps_share(key: str, own: Any, copy: Any) -> bool:
            if is_kept := self.shares.is_own_share(own, copy):
                failures[f"{self.describe(key)} {OWN_SHARE}"] = Deviation.CHOSEN
            return is_kept

        def decode(key: str, encoded: Encoded) -> Any:
            value = decoder.decode(key, encoded)
            self._data_keys.update([key] if decoder.has_data else ())
            has_own = key in current or self._find_carrier(key) is self._variables
            if decoder.has_outputs or (decoder.has_data and has_own):
                own = current[key] if key in current else self._variables.get_value(key)
                keeps = functools.partial(keeps_share, key)
                value, omitted = outputs.fill_placeholders(value, own, graph.paths, list_data_in_use, keeps)
                self.loaded_data.update([key] if decoder.has_data and value is not own else ())
                if omitted := [part for part in omitted if type(part) is not outputs.Placeholder or part.progress]:
                    is_needed = any(map(outputs.may_affect_training, omitted))
                    kind = Deviation.INCOMPLETE if is_needed else Deviation.REPORTING
                    failures[self.describe(key)] = self._weigh(key, kind)
            return value

        writes = [(key, self.tensors.write_constant, encoded) for key, encoded in constants.items()]
        writes += [(key, carrier.write, entries[key]) for key, carrier in self._sort(entries).items()]
        for key, write, encoded in writes:
            try:
                write(key, encoded, decode)
            except _MISFITS as error:
                failures |= self._describe_misfit(key, error)
        self.hooks.bind(decoder.handles)
        # `load_state_dict` replaces the groups of an inner optimizer, which now has its tracked ones again. The outer
        # one must share these groups, or its scheduler would set learning rates that nothing uses.
        tracked = {id(new): old for o, groups in loaded for new, old in zip(groups, o.param_groups, strict=False)}
        for optimizer in filter(has_groups, self.roots.get_optimizers()):
            optimizer.param_groups[:] = [tracked.get(id(group), group) for group in optimizer.param_groups]
        self.shares.note_copies(decoder.list_data())
        on_loaded(decoder.list_tensors())
        decoder.rebuild_sparse()
        self.tensors.accept(constants)
        self._forget_unreachable()
        return failures

    def _describe_misfit(self, key: str, error: Exception) -> Losses:
        if isinstance(error, tables.OtherSourceError) and self.shares.is_resized:
            return {f"{self.describe(key)} {OWN_SHARE}": Deviation.CHOSEN}
        cause = f" {MISSING_FUNCTION}" if isinstance(error, MissingFunctionError) else ""
        return {self.describe(key) + cause: self._weigh(key, Deviation.INCOMPLETE)}

    def _is_obsolete(self, key: str, entry: Encoded) -> bool:
        if key == _OTHER_OPTIMIZERS and key not in self.graph.objects:
            # The other process may not have freed the optimizer of an earlier call, which has made no step since.
            return entry.text == Encoder(self.graph, read_contents).encode(key, {}).text
        # A task sets the modes itself, but its state has that entry if its model was not tracked. On Python 3.14 and
        # newer, 0.6.0 has stored the dict of an annotated class beside the class's variables.
        return (key == MODES and not self.roots.has_modes) or key.endswith(".__classdict__")

    def convert_clocks(self, keys: Iterable[str], clock: str) -> list[str]:
        """Convert the readings of another process's clock in loaded entries, and return the names of doubtful ones."""
        change = ClockChange(clock, self.clock)
        for key in sorted(self.keys.intersection(keys) - self._items.changed) if change else ():
            value = self.get_value(key)
            if is_variable := key in self._variables.changed:
                scope, name = self.graph.find_variable(key)
                scope.set(
                    name, change.convert(self.describe(key).rpartition(".")[2], value, self.graph.find_owner(scope))
                )
            if id(value) not in self.graph.paths or (not is_variable and isinstance(value, dict)):
                change.convert_members(value, self.graph.paths)
        return sorted(set(change.unconverted))

    # Reports

    def describe(self, key: str) -> str:
        """Return the name of an entry for a message."""
        if (carrier := self._find_carrier(key)).part:
            return f"the {carrier.part} of {self.describe(key.removesuffix(carrier.suffix))}"
        path, _, name = key.rpartition("=")
        scope = self.graph.scopes.get(path)
        return (scope.format_path(name) if scope else key.replace("=", ".")).removeprefix("__main__.")

    def list_paths(self, values: Iterable[object]) -> set[str]:
        """Return the paths of the given objects that existed before training."""
        return set(filter(None, map(self.graph.paths.get, map(id, values))))

    def list_unchecked(self) -> list[str]:
        """Describe the objects in which the last deep check would not have noticed every change."""
        paths = [path for path, nested in self._items.nested.items() if not nested.is_fully_read]
        paths += sorted(self.tensors.sampled & self.tensors.constants.checksums.keys())
        return [f"the writes to {self.describe(path)} through .data or NumPy" for path in paths]

    def list_untracked(self) -> Losses:
        """Describe the objects that change during training, but whose state the last `encode` could not read."""
        found = [
            f"the position of the iterator {self.describe(path)}"
            for path in self._positions.list_unreadable()
            if not (self.roots.is_restored(self.graph.objects[path]) or is_inside(path, self.covered))
        ]
        found += self._untracked.list_lost_set_up(self.hooks.list_lost(self._encoded_keys))
        if self._other_optimizers is not None:
            found += self._other_optimizers.list_lost(self._is_optimizer_carried)
        return dict.fromkeys(found, Deviation.INCOMPLETE) | {
            f"{self.describe(path)} (a {type(part).__name__} cannot be copied)": classify_part(type(part))
            for path, part in self._untracked.find_unreadable(
                self._list_changed_foreign(), self._contents.values
            ).items()
            if not is_inside(path, self.covered)
        }

    def _is_optimizer_carried(self, optimizer: Optimizer) -> bool:
        """Return whether a new optimizer has been copied, or is inside one of the client's."""
        held = {id(member) for each in self.roots.get_optimizers() for member in kinds.list_members(each)}
        return id(optimizer) in self.copied_ids or id(optimizer) in held


def _list_weight_paths(roots: StateRoots, paths: Mapping[int, str]) -> set[str]:
    return set(filter(None, map(paths.get, map(id, roots.list_weights().values()))))


def _list_parameters(models: Iterable[nn.Module]) -> list[Tensor]:
    return [parameter for model in models for parameter in list_sharded_parameters(model).values()]
