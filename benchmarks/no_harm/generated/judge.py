"""Decides whether a run under disttrain was worse than the same run under torchrun. Pure.

A restart by torchrun may itself change the weights and the output. What an undisturbed run gives is right too.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any

KINDS = ("failed", "destroyed", "other weights", "less output")
_FOREIGN_PREFIX = "other-"
_SHIFTED_PREFIX = "backup-"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """What a run has left.

    Attributes:
        has_succeeded: Whether the launcher has exited with 0 in time.
        weights: A digest for each training call.
        messages: From how many messages of a queue the final model has learned.
        files: The distinct rows of each file. The row of a saved model is its digest.
        foreign_rows: The names of the rows that other programs have written. No script removes them.
        status: The job's final status, under disttrain.
    """

    has_succeeded: bool
    weights: Sequence[str] = ()
    messages: int = 0
    files: Mapping[str, frozenset[str]] = field(default_factory=dict)
    foreign_rows: frozenset[str] = frozenset()
    status: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Harm:
    """A difference of one of the `KINDS`. It does not count if the status has warned of it."""

    kind: str
    detail: str
    has_warning: bool = False


def list_harms(ours: RunRecord, torchrun: RunRecord, undisturbed: RunRecord) -> list[Harm]:
    """Return the ways in which our run was worse. Without a fault, `undisturbed` is the run under torchrun."""
    harms = _list_destroyed(ours)
    if not ours.has_succeeded:
        failure = Harm("failed", f"the job's last state is {ours.status.get('state')}")
        return [failure, *harms] if torchrun.has_succeeded else harms
    # A wrong result is also worse than a loud failure.
    reference = torchrun if torchrun.has_succeeded else undisturbed
    is_inexact = any((c["type"], c["status"]) == ("RecoveryExact", "False") for c in ours.status.get("conditions", ()))
    if not _has_right_weights(ours, reference, undisturbed):
        harms.append(Harm("other weights", f"{ours.weights} instead of {reference.weights}", is_inexact))
    for name in sorted(reference.files.keys() & undisturbed.files.keys()):
        rows = {row for row in reference.files[name] & undisturbed.files[name] if not row.startswith(_FOREIGN_PREFIX)}
        has_warning = is_inexact or _is_named(name, ours.status)
        if name not in ours.files:
            harms.append(Harm("less output", f"{name} is missing", has_warning))
        elif (lost := rows - ours.files[name]) and not PurePosixPath(name).name.startswith(_SHIFTED_PREFIX):
            harms.append(Harm("less output", f"{name} lacks {len(lost)} of {len(rows)} rows", has_warning))
    return harms


def _list_destroyed(ours: RunRecord) -> list[Harm]:
    lost = ours.foreign_rows - {row.split(",")[0] for rows in ours.files.values() for row in rows}
    return [Harm("destroyed", f"{len(lost)} of {len(ours.foreign_rows)} rows of others are gone")] if lost else []


def _has_right_weights(ours: RunRecord, reference: RunRecord, undisturbed: RunRecord) -> bool:
    if reference.messages < undisturbed.messages:  # No launcher can bring back what was taken from a queue.
        return reference.messages <= ours.messages < undisturbed.messages or ours.weights == undisturbed.weights
    trials = zip(ours.weights, reference.weights, undisturbed.weights, strict=True)
    return len(ours.weights) == len(reference.weights) and all(found in right for found, *right in trials)


def _is_named(name: str, status: Mapping[str, Any]) -> bool:
    """Return whether a note names the file or a whole folder that contains it. A traceback is not a note."""
    recovery = status.get("recovery", {})
    notes = [status.get(key) for key in ("conditions", "warnings", "instrumentation")]
    text = json.dumps([*notes, recovery.get("checks"), recovery.get("restoreMessage")])
    return any(re.search(rf"(?<![\w-]){re.escape(part)}(?!/?[\w-])", text) for part in PurePosixPath(name).parts)
