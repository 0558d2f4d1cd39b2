"""`SavedSnapshot`: reads one rank's state from the parts of a snapshot."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

from torch import Tensor

from disttrain_runtime.recovery.snapshots.source import SnapshotSource
from disttrain_runtime.recovery.snapshots.state_file import Region, StateFile
from disttrain_runtime.recovery.snapshots.writer import SHARED_KEY
from disttrain_runtime.recovery.state.dtensors import clone_state
from disttrain_runtime.recovery.tracking.records import add_checksums
from disttrain_runtime.serialization.packed import FlatState, Name
from disttrain_runtime.serialization.parts import identify_bytes

POSITION_KEY, STATE_KEY, CHECKED_KEY, CHECKSUMS_KEY, CALL_KEY = "position", "state", "checked", "checksums", "call"
"""The top-level keys of a rank's own part."""


class SavedSnapshot:
    """One rank's state in the files of its `Label.list_parts`. Its tensors are valid until the files change."""

    def __init__(self, files: Sequence[StateFile], find_frozen: Callable[[str], Tensor]) -> None:
        self._own, *self._slices = files
        self._find_frozen = find_frozen

    def read(self, key: str) -> Any:
        """Return views of the state that `SnapshotTaker` has put under a key."""
        shared: dict[str, Tensor] = {}

        def resolve(reference: str) -> Tensor:
            if not shared:
                shared.update(item for file in self._slices for item in file.read()[SHARED_KEY].items())
            return shared[reference] if reference in shared else self._find_frozen(reference)

        return self._own.read([key], resolve)[key]

    def read_position(self) -> dict[str, Any]:
        """Return a copy of `Capture.position`."""
        return dict(clone_state(self.read(POSITION_KEY)))

    def read_state(self) -> dict[str, Any]:
        """Return `Capture.state`. The frozen weights that were left out are the live ones."""
        return dict(self.read(STATE_KEY))

    def read_checked(self) -> dict[str, Any]:
        """Return the argument for `CheckedState.load`."""
        return add_checksums(self.read(CHECKED_KEY), self.read(CHECKSUMS_KEY))

    def locate_tensors(self) -> dict[Name, Region]:
        """Return the place of each tensor, other than the frozen weights that were left out."""
        shared = {name: place for file in self._slices for (_, name), place in file.locate_tensors().items()}
        places = {
            name: shared.get(place) if isinstance(place, str) else place
            for name, place in self._own.locate_tensors().items()
        }
        return {name: place for name, place in places.items() if isinstance(place, Region)}

    def open_source(self, state: FlatState, is_cancelled: Callable[[], bool]) -> SnapshotSource:
        """Return the copies of the live tensors from which this snapshot has just been taken."""
        keys = {name: identify_bytes(tensor) for name, tensor in state.tensors.items()}
        regions: dict[Hashable, Region] = {keys[name]: place for name, place in self.locate_tensors().items()}
        return SnapshotSource(regions, set(keys.values()) - regions.keys(), is_cancelled)
