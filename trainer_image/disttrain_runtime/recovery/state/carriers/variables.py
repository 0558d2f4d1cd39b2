"""`Variables` carries the attributes, closures and global variables to which training has assigned."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

from torch import nn
from torch.utils.hooks import RemovableHandle
from typing_extensions import override

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.state.carriers.base import Carrier, Decode, is_exhausted, raise_if_lost
from disttrain_runtime.recovery.state.exempt import is_exempt
from disttrain_runtime.recovery.tracking import holders, kinds, outputs, plain, tables
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder, EncodingError
from disttrain_runtime.recovery.tracking.graph import BASE_ATTRIBUTES, MISSING, ObjectGraph, count_hooks, is_inside
from disttrain_runtime.recovery.tracking.kinds import Kind, classify
from disttrain_runtime.recovery.tracking.watchers import VariableWatcher

_HANDLE_NAMES = ("fd", "fileno", "pid", "handle")
"""A library's integer with such a name means something else in another process."""


class Variables(Carrier):
    """Takes any key that no other carrier takes. The key is `SCOPE=NAME`.

    Args:
        graph: The objects of the set-up.
        excluded: The objects that the client restores.
        is_restored: Returns whether the client restores a value.

    Attributes:
        seen: The last values of the variables that are no entries, by their scopes.
        resource_reviews: The review in which each variable was last given a resource.
    """

    def __init__(self, graph: ObjectGraph, excluded: Iterable[object], is_restored: Callable[[object], bool]) -> None:
        super().__init__(graph)
        self._is_restored = is_restored
        self.seen = {path: scope.read() for path, scope in graph.scopes.items()}
        self._polled = {path for path, scope in graph.scopes.items() if scope.names is not None}
        """The scopes that are compared one by one, because they are no dicts or change in most steps."""
        tables = {path: scope.owner for path, scope in graph.scopes.items() if scope.names is None}
        self._watcher = VariableWatcher(tables, dict.fromkeys(graph.list_modules(), BASE_ATTRIBUTES))
        self.resource_reviews: dict[str, int] = {}
        self._opened: set[str] = set()
        """The variables with a resource that do not get a new one before each review."""
        self._wrapper_attributes = {id(value): set(dir(value)) for value in excluded if isinstance(value, nn.Module)}
        """The initial attributes of each module that is not entered, such as DDP's wrapper."""
        self._own_queues: WeakSet[Any] = WeakSet()
        """The queues that have at some time had no other thread."""

    @override
    def get_value(self, key: str) -> Any:
        scope, name = self._graph.find_variable(key)
        return scope.get(name)

    @override
    def find_changes(self, *, is_full: bool, is_deep: bool) -> None:
        self._polled.update(self._watcher.find_changed())
        for path in self._polled:
            before = self.seen[path]
            now = self.seen[path] = self._graph.scopes[path].read()
            for name in [name for name in before | now if before.get(name, MISSING) is not now.get(name, MISSING)]:
                key = f"{path}={name}"
                if key not in self.changed and self._is_state(path, name, now.get(name, MISSING)):
                    self._mark_changed(key, before.get(name, MISSING))
                if key in self.changed:  # No reference to the value is kept, so that the script can free it.
                    now.pop(name, None)

    def _is_state(self, path: str, name: str, value: Any) -> bool:
        scope, key = self._graph.scopes[path], f"{path}={name}"
        if name in scope.ignored or self._is_restored(value):
            return False
        is_own = scope.is_script or type(self._graph.find_owner(scope)) is SimpleNamespace
        if type(value) is RemovableHandle and is_own:
            return True
        if self._is_set_up_by_process(value):
            if self.resource_reviews.get(key) == self._num_reviews - 1:
                self._opened.discard(key)
            elif key not in self.resource_reviews:
                self._opened.add(key)
            self.resource_reviews[key] = self._num_reviews
            return False
        if type(value) is int and name.rpartition("_")[2] in _HANDLE_NAMES and not scope.is_script:
            self._opened.add(key)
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
        is_resource = is_new and classify(value) is Kind.RESOURCE and not outputs.has_contents(value)
        # A table is an entry even if it is too large, because a later one in its place may not be.
        is_resource = is_resource and not tables.is_table(value)
        return is_resource and not plain.can_copy(value, self._graph.is_known, self._graph.tables)

    @override
    def read(self, key: str, encoder: Encoder) -> Encoded | None:
        scope, name = self._graph.find_variable(key)
        value = scope.get(name)
        if holders.is_queue(value) and not holders.is_shared(value):
            self._own_queues.add(value)
        is_omitted = outputs.is_output if scope.is_script else None
        if type(self._graph.find_owner(scope)) is SimpleNamespace:  # It has a loop's variables.
            is_omitted = outputs.is_resource
        try:  # A table without a copy gets no placeholder, so that the comparison finds it.
            return encoder.encode(key, value, is_omitted=None if tables.is_table(value) else is_omitted)
        except EncodingError as error:
            # The variable of a thread's queue is an entry if an earlier queue in it has outlived its thread.
            is_of_thread = holders.is_queue(value) and value not in self._own_queues
            # The script may build a large dataset again. If it does not, the digests of the batches differ.
            if not (is_of_thread or plain.is_data(value)):
                raise_if_lost(value, error, is_script=scope.is_script)
        return None

    def drop_flags(
        self, keys: Collection[str], encoded: dict[str, Encoded], covered: Collection[str]
    ) -> dict[str, Deviation]:
        """Remove the flags that say that a resource has been created, and return the script's with their kinds.

        Args:
            keys: The keys that were read.
            encoded: The entries among them that could be read.
            covered: The paths of the objects whose state dicts were read.
        """
        created = self._opened.union(
            key
            for key in self.changed.intersection(keys)
            if (encoded[key].has_outputs if key in encoded else not is_exhausted(self.get_value(key)))
        )
        lost = {}
        for path, _, name in (key.rpartition("=") for key in created):
            scope = self._graph.scopes[path]
            names = [each for each in scope.read() if f"{path}={each}" in encoded]
            is_foreign = scope.path in self._graph.by_kind[Kind.FOREIGN]
            flags = outputs.find_flags(scope, self._graph.find_owner(scope), name, names, is_foreign)
            if scope.path.partition(":")[0] in self._graph.plain and not is_exempt(type(scope.get(name))):
                flags = dict.fromkeys(names, Deviation.REPORTING)  # It may be a client with a handle of its own.
            for flag, kind in flags.items():
                if not is_inside(key := f"{path}={flag}", covered):
                    del encoded[key]
                    if scope.is_script:
                        lost[key] = kind
        return lost

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        scope, name = self._graph.find_variable(key)
        scope.set(name, decode(key, encoded))
        self.changed.add(key)

    @override
    def reset(self) -> None:
        for key, value in self._undo.items():
            scope, name = self._graph.find_variable(key)
            is_kept = classify(current := scope.get(name)) is Kind.RESOURCE or tables.is_table(current)
            if not is_kept or current is MISSING:
                scope.set(name, value)
