"""Decides whether a run under disttrain was worse than the same run under torchrun. Pure.

Only what the script has computed and written counts. Nothing that the job's status says excuses a difference. A restart
by torchrun may itself change the weights and the output, so what an undisturbed run gives is right too.
"""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

KINDS = ("failed", "hung", "destroyed", "other weights", "less output", "hidden failure")
WRONG_RESULTS = ("other weights", "less output", "hidden failure")
"""The kinds that only a job that succeeds can have."""
ROUNDING = 1e-4
"""The distance between weights that another order of additions may cause. The weights have a norm of about 3."""
SPREAD_FACTOR = 4
"""How many times farther from the mean of the undisturbed runs a noisy result may be than the farthest of them."""
_FOREIGN_PREFIX = "other-"
_SHIFTED_PREFIX = "backup-"

Weights = Sequence[float]
Moment = tuple[int, int]
"""A training call, counted from 0, and a number of completed steps."""


@dataclass(frozen=True, slots=True)
class Restart:
    """The last step that rank 0 had completed before it was started again, and the step from which it continued."""

    reached: Moment
    continued: Moment

    def describe(self) -> str:
        """Return a summary, such as `0:14->0:12`."""
        return "{}:{}->{}:{}".format(*self.reached, *self.continued)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """What a run has left.

    Attributes:
        has_succeeded: Whether the launcher has exited with 0 in time.
        has_hung: Whether it had to be killed.
        weights: The final weights of each training call, or none if it has diverged.
        messages: From how many messages of a queue the final model has learned.
        files: The distinct rows of each file. The row of a saved model is its digest.
        foreign_rows: The names of the rows that other programs have written. No script removes them.
        restarts: The restarts after which a step was made, from the script's own output.
    """

    has_succeeded: bool
    has_hung: bool = False
    weights: Sequence[Weights] = ()
    messages: int = 0
    files: Mapping[str, frozenset[str]] = field(default_factory=dict)
    foreign_rows: frozenset[str] = frozenset()
    restarts: Sequence[Restart] = ()


@dataclass(frozen=True, slots=True)
class Harm:
    """A difference of one of the `KINDS`."""

    kind: str
    detail: str


def parse_restarts(log: str) -> list[Restart]:
    """Return where rank 0 has continued after each of its restarts, from the lines that the script prints."""
    restarts = []
    reached: Moment | None = None
    is_new_process = False
    for trial, step in re.findall(r"trace: (?:start 0|step 0 (\d+) (\d+))", log):
        if not step:
            is_new_process = True
            continue
        if is_new_process and reached is not None:
            restarts.append(Restart(reached, (int(trial), int(step) - 1)))
        reached, is_new_process = (int(trial), int(step)), False
    return restarts


def list_harms(
    ours: RunRecord, torchrun: RunRecord, undisturbed: Sequence[RunRecord], rounding: float = 0
) -> list[Harm]:
    """Return the ways in which our run was worse.

    Args:
        ours: The run under disttrain.
        torchrun: The run with the same faults under torchrun.
        undisturbed: Runs without a fault under torchrun: one, or several if the script is noisy.
        rounding: The distance by which weights may differ without any noise.
    """
    harms = _list_destroyed(ours)
    if ours.has_hung and not torchrun.has_hung:
        return [Harm("hung", "the job had not ended at the time limit"), *harms]
    if not ours.has_succeeded:
        # A job whose final model has diverged is meant to fail, although torchrun exits with 0.
        if torchrun.has_succeeded and torchrun.weights[-1]:
            return [Harm("failed", "the job has failed"), *harms]
        return harms
    if not undisturbed[0].has_succeeded:
        return [Harm("hidden failure", "the script fails under torchrun even without a fault"), *harms]
    # A wrong result is also worse than a loud failure.
    reference = torchrun if torchrun.has_succeeded else undisturbed[0]
    if difference := _compare_weights(ours, reference, undisturbed, rounding):
        harms.append(Harm("other weights", difference))
    return harms + _list_missing_output(ours, reference, undisturbed[0])


def find_going_back(ours: RunRecord, snapshot_steps: int) -> str:
    """Return how a job has continued from something older than its last snapshot, or an empty string.

    A long job could not do that, and would fail instead. The newest snapshot may not have been complete at a kill, so
    the job may continue from its predecessor. It may also repeat the same steps once more, to measure its noise.
    """
    for index, restart in enumerate(ours.restarts):
        trial, step = restart.reached
        is_repetition = index and restart.continued == ours.restarts[index - 1].continued
        if restart.continued < (trial, step - 2 * snapshot_steps) and not is_repetition:
            return f"the job went back from step {step} to step {restart.continued[1]} of call {restart.continued[0]}"
    return ""


def _list_destroyed(ours: RunRecord) -> list[Harm]:
    lost = ours.foreign_rows - {row.split(",")[0] for rows in ours.files.values() for row in rows}
    return [Harm("destroyed", f"{len(lost)} of {len(ours.foreign_rows)} rows of others are gone")] if lost else []


def _compare_weights(ours: RunRecord, reference: RunRecord, undisturbed: Sequence[RunRecord], rounding: float) -> str:
    # No launcher can bring back what was taken from a queue.
    if reference.messages <= ours.messages < undisturbed[0].messages:
        return ""
    if len(ours.weights) != len(reference.weights):
        return f"{len(ours.weights)} training calls have a result instead of {len(reference.weights)}"
    for trial, found in enumerate(ours.weights):
        samples = [run.weights[trial] for run in undisturbed]
        mean = [statistics.fmean(values) for values in zip(*samples, strict=True)]
        limit = rounding + SPREAD_FACTOR * max(math.dist(sample, mean) for sample in samples)
        distances = [math.dist(found, right) for right in (mean, reference.weights[trial]) if len(right) == len(found)]
        if (distance := min(distances, default=math.inf)) > limit:
            return f"the weights of call {trial} are {distance:.2g} from torchrun's, and noise explains {limit:.2g}"
    return ""


def _list_missing_output(ours: RunRecord, reference: RunRecord, undisturbed: RunRecord) -> list[Harm]:
    harms = []
    for name in sorted(reference.files.keys() & undisturbed.files.keys()):
        rows = {row for row in reference.files[name] & undisturbed.files[name] if not row.startswith(_FOREIGN_PREFIX)}
        if name not in ours.files:
            harms.append(Harm("less output", f"{name} is missing"))
        elif (lost := rows - ours.files[name]) and not PurePosixPath(name).name.startswith(_SHIFTED_PREFIX):
            harms.append(Harm("less output", f"{name} lacks {len(lost)} of {len(rows)} rows"))
    return harms
