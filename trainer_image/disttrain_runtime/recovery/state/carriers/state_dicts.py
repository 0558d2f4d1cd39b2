"""`StateDicts` carries the objects that have state which only their own `state_dict` method shows."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from typing_extensions import override

from disttrain_runtime.recovery.state.carriers.base import Carrier, Decode
from disttrain_runtime.recovery.tracking.adapters import StateDict, has_own_state_dict, needs_state_dict
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder
from disttrain_runtime.recovery.tracking.graph import ObjectGraph, is_inside
from disttrain_runtime.recovery.tracking.kinds import Kind


class StateDicts(Carrier):
    """The attributes of such an object are entries too. They add what its state dict leaves out."""

    suffix = ".state_dict()"

    def __init__(self, graph: ObjectGraph, is_restored: Callable[[object], bool]) -> None:
        super().__init__(graph)
        self._is_restored = is_restored
        self._stateful = {path: v for path, v in graph.by_kind[Kind.OBJECT].items() if has_own_state_dict(type(v))}

    def list_owners(self) -> list[str]:
        """Return the paths of the objects that have an entry."""
        return [key.removesuffix(self.suffix) for key in self.changed]

    @override
    def find_changes(self, *, is_full: bool, is_deep: bool) -> None:
        for path, owner in self._stateful.items():
            is_needed = path + self.suffix not in self.changed and needs_state_dict(owner, self._is_restored)
            if is_needed and not is_inside(path, self.list_owners()):
                self.changed.add(path + self.suffix)

    @override
    def read(self, key: str, encoder: Encoder) -> Encoded | None:
        with suppress(Exception):  # The object may refuse in any way. The state that it hides is then reported.
            if state := StateDict(self.get_value(key)).read():
                return encoder.encode(key, state, owner=key.removesuffix(self.suffix))
        return None

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        state = decode(key, encoded)
        try:
            self._stateful[key.removesuffix(self.suffix)].load_state_dict(state)
        except Exception as error:  # The other entries are still needed.
            raise ValueError("the object refuses its state") from error
        self.changed.add(key)
