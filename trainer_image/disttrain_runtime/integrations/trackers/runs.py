"""Records the tracker runs that a rank starts, and decides which of them a later incarnation continues.

A script may start several runs, as for folds, and may skip the finished ones after a restart. Neither the name nor the
position of a run identifies it in all scripts. If they leave doubt, a new run is started, as without disttrain.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import threading
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from disttrain_contract import env
from disttrain_contract.state_source import StateSource
from disttrain_runtime.instrumentation import records
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.volume_state import run_or_defer


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackerRun:
    """A run that a rank has started."""

    run_id: str
    name: str
    """A digest of the script's name for the run."""
    incarnation: int
    """The last incarnation that has started or continued it."""
    follows_training: bool = False
    """Whether the script trained between the start of the previous run and the start of this one."""


def select_run(
    runs: Sequence[TrackerRun], free: Collection[int], name: str, position: int, *, has_trained: bool, is_repeat: bool
) -> int | None:
    """Return the index of the run to continue, or None to start a new one.

    Args:
        runs: The recorded runs, in the order in which the script starts them.
        free: The indices of the runs that are not in use yet.
        name: The name of the run that the script asks for.
        position: The index after the index of the last run that this process has asked for.
        has_trained: Whether this process has trained. It has then passed the run that was interrupted.
        is_repeat: Whether the script is repeating a `train()` or `fit()` call that had finished.
    """
    named = [index for index, run in enumerate(runs) if run.name == name]
    if len(named) == 1 and named[0] in free:
        return named[0]
    was_in_use = not any(run.follows_training for run in runs[position + 1 :])
    return position if position in free and not has_trained and (was_in_use or is_repeat) else None


class RunHistory:
    """The runs that this rank of this job has started in one place. Obtain it with `get_history`."""

    def __init__(self, scope: str) -> None:
        self._scope = scope
        self._lock = threading.RLock()
        self._used: set[int] = set()
        self._position = 0
        self._updates = 0
        self._unwritten: list[TrackerRun] | None = None

    @guarded(Feature.TRACKERS)
    def find_run(self, name: object) -> str | None:
        """Return the ID of the run to continue, if there is one. Call `add_run` once a run has been started."""
        if StateSource(os.environ.get(env.STATE_SOURCE, StateSource.NEWEST)).is_incomplete:
            return None
        runs = self._read_runs()
        connection = get_connection()
        index = select_run(
            runs,
            self._list_free_runs(runs),
            _compute_digest(name),
            self._position,
            has_trained=_count_updates() > 0,
            is_repeat=connection is not None and connection.is_repeating_call,
        )
        return runs[index].run_id if index is not None else None

    @guarded(Feature.TRACKERS)
    def add_run(self, name: object, run_id: str) -> None:
        """Record that a run was started or continued. A new run takes the place of the one at its position."""
        with self._lock:
            runs = self._read_runs()
            free = self._list_free_runs(runs)
            record = TrackerRun(run_id=run_id, name=_compute_digest(name), incarnation=records.get_incarnation())
            index = next((index for index in free if runs[index].run_id == run_id), self._position)
            if index in free:
                runs[index] = replace(record, follows_training=runs[index].follows_training)
            else:
                index = len(runs)
                runs.append(replace(record, follows_training=_count_updates() > self._updates))
            self._used.add(index)
            self._position = index + 1
            self._updates = _count_updates()
            self._unwritten = runs
            run_or_defer(partial(self._write_runs, self._get_path(), runs))

    @guarded(Feature.TRACKERS)
    def _write_runs(self, path: Path, runs: list[TrackerRun]) -> None:
        records.replace_record(path, json.dumps([asdict(run) for run in runs]))
        if self._unwritten is runs:
            self._unwritten = None

    @guarded(Feature.TRACKERS)
    def has_earlier_run(self) -> bool:
        """Return whether an earlier incarnation has started a run that this process has not continued."""
        return bool(self._list_free_runs(self._read_runs()))

    def _list_free_runs(self, runs: Sequence[TrackerRun]) -> list[int]:
        incarnation = records.get_incarnation()
        return [index for index, run in enumerate(runs) if run.incarnation < incarnation and index not in self._used]

    def _read_runs(self) -> list[TrackerRun]:
        if (runs := self._unwritten) is not None:
            return list(runs)
        try:
            return [TrackerRun(**fields) for fields in json.loads(self._get_path().read_text())]
        except (FileNotFoundError, ValueError):
            return []

    def _get_path(self) -> Path:
        # The arguments tell apart the programs of a shell line.
        owner = [records.get_job_uid(), records.get_rank(), Path(sys.argv[0]).name, sys.argv[1:], self._scope]
        return records.get_records_directory() / f"runs-{_compute_digest(owner)}.json"


_histories: dict[str, RunHistory] = {}


def get_history(*place: object) -> RunHistory:
    """Return the history for a tracker and a place in it, such as a project."""
    scope = " ".join(map(str, place))
    return _histories.setdefault(scope, RunHistory(scope))


def _count_updates() -> int:
    observer = sys.modules.get("disttrain_runtime.instrumentation.observer")  # Importing it would import torch.
    return int(observer.count_updates()) if observer is not None else 0


def _compute_digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode(errors="replace")).hexdigest()[:16]
