"""`ModuleSnapshot`: the tracked state of a `Task`, as `RecoveryEngine` drives it.

The engine's steps may take only milliseconds, and most models have nothing that differs between ranks. The ranks
therefore compare their rows at growing intervals, and in every step only once they have found a difference.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import pack_state, unpack_state
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.snapshot.carried import CarriedState, Export
from disttrain_runtime.recovery.snapshot.tracker import StateRoots, is_full_check_step
from disttrain_runtime.serialization.digests import summarize_names


class ModuleSnapshot:
    """Rolls back and carries what changes outside the optimizer step.

    Create it when the state dicts have been loaded for the first time, and then call `load`.

    Args:
        roots: The registered modules.
        group: The current process group.
        checks: Receives the outcome of each restore.
        allows_changes: Whether the script may differ from that of an earlier job. Its constants are then kept.
    """

    def __init__(self, roots: StateRoots, group: Group, checks: RecoveryChecks, *, allows_changes: bool) -> None:
        self._checks = checks
        self._allows_changes = allows_changes
        self._carried = CarriedState(group.device)
        self._carried.track(roots)
        self._rank = group.rank
        """The rank that this process had at the last sync point."""
        self._loaded: Mapping[str, Any] | None = None
        """What `load` has received. Until the next sync point, only this has the state of the other ranks."""
        self._initial_keys = set(self._carried.tracker.keys if self._carried.tracker is not None else ())
        self.join(group)

    def join(self, group: Group) -> None:
        """Switch to a new process group."""
        self._group = group
        self._num_steps = 0
        self._do_ranks_differ = False
        self._rows: list[bytes] | None = None
        self._constant_rows: list[bytes] = []
        self._final_rows: list[bytes] = []

    # Steps

    def before_update(self) -> None:
        """Wait for the device, and exchange the rows while the step can still be undone. Collective."""
        if self._rows is not None:
            self._group.wait_for_device()
        else:
            self.exchange(self._group.wait_for_device)

    def exchange(self, wait: Callable[[], None] = lambda: None) -> None:
        """Exchange the rows for the next `capture`, unless that has been done. Collective."""
        if self._rows is not None:
            return
        group = self._group
        is_due = group.world_size > 1 and (self._do_ranks_differ or is_full_check_step(self._num_steps))
        row = self._carried.check_step(wait, group.world_size if is_due else 0)
        if not self._num_steps:
            self._constant_rows = group.all_gather_bytes(self._carried.pack_constants())
        self._rows = group.all_gather_bytes(row, "rows") if is_due else []

    def capture(self) -> None:
        """Make the current state the sync point, after `exchange`."""
        self._do_ranks_differ |= self._carried.set_rows(self._rows or [])
        self._carried.constant_rows = self._constant_rows
        self._carried.capture()
        self._num_steps += 1
        self._rank = self._group.rank
        self._rows = None
        self._loaded = None

    def finish(self) -> None:
        """Let `state_dict` include what has changed after the last step, without moving the sync point. Collective."""
        self._carried.find_lost(with_weights=False)
        self._final_rows = self._group.all_gather_bytes(self._carried.pack_row(self._group.world_size), "rows")

    def find_lost(self) -> list[str]:
        """Return what has changed since the last sync point and cannot be undone."""
        return self._carried.find_lost()

    def roll_back(self) -> None:
        """Return to the last sync point, unless `find_lost` finds something."""
        self._final_rows = []
        if not self.find_lost():
            self._carried.roll_back()
            self._carried.restart_checks()

    def report(self) -> None:
        """Record the outcome for a survivor that has kept its own state."""
        self._carried.report(self._carried.export(at_sync_point=False), self._checks)

    # Checkpoints and transfers

    def state_dict(self) -> Mapping[str, Any]:
        """Return the state of all ranks at a sync point. It is empty for most models."""
        if self._loaded is not None and not self._final_rows:
            return self._loaded
        carried = self._carried
        own = self._carried.export(at_sync_point=False)
        rows = self._final_rows or carried.rows or [carried.pack_row(1)] * len(carried.constant_rows)
        rank = self._group.rank if self._final_rows else self._rank
        exports = carried.derive_exports(own, rank, rows, at_sync_point=False) if rows and all(rows) else []
        if not any(any(export.state_dict().values()) for export in (own, *exports)):
            return {}
        ranks = [pack_state(export.state_dict(export.list_shared(own)), sys.maxsize) for export in exports]
        return {"own": own.state_dict(), "ranks": ranks}

    def load(self, state: Mapping[str, Any], *, is_older: bool) -> None:
        """Load the result of `state_dict`, after the state dicts of the modules.

        Args:
            state: What another process has returned.
            is_older: Whether the state may be from before this rank's last sync point.

        Raises:
            RecoveryError: This process has changed something that the state does not replace.
        """
        export = Export.from_state_dict(state["own"]) if state else Export()
        is_same_size = len(state.get("ranks", ())) == self._group.world_size
        if is_same_size:
            export = Export.from_state_dict(unpack_state(state["ranks"][self._group.rank]), export)
        if not is_same_size:
            export = replace(export, checksums={}, constants={})
        elif self._allows_changes:
            export = replace(export, constants={})
        if is_older and (tracker := self._carried.tracker) is not None:
            loaded = tracker.list_paths(tracker.roots.list_weights().values())
            if newer := sorted(set(tracker.keys) - export.entries.keys() - loaded - self._initial_keys):
                names = summarize_names([tracker.describe(key) for key in newer])
                raise RecoveryError(f"this process restarts, because it has changed {names} since the checkpoint")
        self._carried.capture()  # Otherwise whatever `load_state_dict` has assigned would be undone.
        self._carried.load(export, self._checks)
        self._loaded = state
