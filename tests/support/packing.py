"""Packs a `CheckedState` as a blocking snapshot does."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from disttrain_runtime.recovery.tracking.records import CheckedState, add_checksums


def pack_checked(state: CheckedState) -> tuple[dict[str, Any], dict[Hashable, str]]:
    """Return the argument for `CheckedState.load`, and the references to the frozen weights that it leaves out."""
    state.compare_frozen()
    packed = state.start_packing()
    return add_checksums(packed.state, packed.start_checksums()()), packed.references
