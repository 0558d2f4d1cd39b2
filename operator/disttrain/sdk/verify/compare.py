"""Compares the records of two runs. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import pairwise

from disttrain_contract.verification import RankRecord, RecordKind


class Aspect(StrEnum):
    """What is compared. Within a step, causes come before their effects."""

    STEPS = "number of steps"
    RESTORED_WEIGHTS = "restored weights"
    BATCHES = "batches"
    LEARNING_RATES = "learning rates"
    WEIGHTS = "weights"


@dataclass(frozen=True, slots=True)
class Difference:
    """Something in which a run differs from the undisturbed one."""

    step: int
    aspect: Aspect
    description: str


class RankTrace:
    """The records of one rank in one run.

    Attributes:
        attempts: All completed steps, in the order in which they ran.
        steps: The last attempt of each step that a later recovery has not undone.
        end: How the rank has ended, or None if that was not recorded.
    """

    def __init__(self, records: Sequence[RankRecord] = ()) -> None:
        self.attempts = [record for record in records if record.kind is RecordKind.STEP]
        self.steps: dict[int, RankRecord] = {}
        for record in self.attempts:
            while self.steps and next(reversed(self.steps)) >= record.step:
                self.steps.popitem()
            self.steps[record.step] = record
        self.end = records[-1] if records and records[-1].kind in (RecordKind.END, RecordKind.LIMIT) else None

    @property
    def lost_steps(self) -> int:
        """The number of completed steps that were undone."""
        return len(self.attempts) - len(self.steps)

    @property
    def is_stopped(self) -> bool:
        """Whether the program had more steps than were asked for."""
        return self.end is not None and self.end.kind is RecordKind.LIMIT

    @property
    def has_started_over(self) -> bool:
        """Whether even the first step was repeated."""
        return bool(self.steps) and next(iter(self.steps.values())) is not self.attempts[0]


Traces = dict[int, RankTrace]


def build_traces(records: Sequence[RankRecord]) -> Traces:
    """Return the trace of each rank that has completed a step."""
    ranks = sorted({record.rank for record in records if record.kind is RecordKind.STEP})
    return {rank: RankTrace([record for record in records if record.rank == rank]) for rank in ranks}


def list_recorded_aspects(traces: Traces) -> list[Aspect]:
    """Return the aspects for which an undisturbed run has values."""
    steps = [record for trace in traces.values() for record in trace.attempts]
    pairs = [pair for trace in traces.values() for pair in pairwise(trace.attempts)]
    is_recorded = {
        Aspect.STEPS: True,
        Aspect.RESTORED_WEIGHTS: all(_is_continuous(*pair) for pair in pairs),
        Aspect.BATCHES: any(record.batches for record in steps),
        Aspect.LEARNING_RATES: any(record.learning_rates for record in steps),
        Aspect.WEIGHTS: any(record.weights for record in steps),
    }
    return [aspect for aspect in Aspect if is_recorded[aspect]]


def find_differences(expected: Traces, actual: Traces, aspects: Sequence[Aspect]) -> list[Difference]:
    """Return the differences in these aspects, earliest first."""
    found: list[Difference] = []
    for rank, trace in expected.items():
        other = actual.get(rank, RankTrace())
        found += _compare_steps(rank, trace, other)
        found += _compare_ends(rank, trace, other)
    relevant = (difference for difference in found if difference.aspect in aspects)
    return sorted(relevant, key=lambda difference: (difference.step, list(Aspect).index(difference.aspect)))


def _compare_steps(rank: int, expected: RankTrace, actual: RankTrace) -> Iterator[Difference]:
    previous = None
    for step, wanted in expected.steps.items():
        where = f"step {step} on rank {rank}"
        if (record := actual.steps.get(step)) is None:
            yield Difference(step, Aspect.STEPS, f"{where} is missing")
            return
        is_first = previous is None or previous.incarnation != record.incarnation
        if previous is not None and is_first and not _is_continuous(previous, record):
            yield Difference(step, Aspect.RESTORED_WEIGHTS, f"the weights that were restored before {where}")
        if not _has_same_batches(wanted.batches, record.batches, is_first=is_first):
            yield Difference(step, Aspect.BATCHES, f"the batch of {where}")
        if record.learning_rates != wanted.learning_rates:
            yield Difference(step, Aspect.LEARNING_RATES, f"the learning rate of {where}")
        if names := _describe_changed_weights(wanted.weights, record.weights):
            yield Difference(step, Aspect.WEIGHTS, f"the weights after {where}: {names}")
        previous = record


def _compare_ends(rank: int, expected: RankTrace, actual: RankTrace) -> Iterator[Difference]:
    last = max(expected.steps)
    if max(actual.steps, default=0) > last or (actual.is_stopped and not expected.is_stopped):
        yield Difference(last + 1, Aspect.STEPS, f"rank {rank} continues after the last step, {last}")
    elif expected.is_stopped and not actual.is_stopped:
        yield Difference(last + 1, Aspect.STEPS, f"step {last + 1} on rank {rank} is missing")
    elif expected.end is not None:
        names = _describe_changed_weights(expected.end.weights, actual.end.weights if actual.end else ())
        if names:
            yield Difference(last + 1, Aspect.WEIGHTS, f"the final weights on rank {rank}: {names}")


def _is_continuous(previous: RankRecord, record: RankRecord) -> bool:
    return bool(record.before_update) and record.before_update == previous.after_update


def _has_same_batches(expected: Sequence[str], actual: Sequence[str], *, is_first: bool) -> bool:
    # The first record of a group also has the passes of a warm-up, and lacks those that followed the last update.
    count = min(len(expected), len(actual))
    return expected[-count:] == actual[-count:] if is_first and count else expected == actual


def _describe_changed_weights(expected: Sequence[str], actual: Sequence[str]) -> str:
    """Name the weights that differ. A module that only one run has called, as in an evaluation, is left out."""
    wanted = _group_by_name(expected)
    found = _group_by_name(actual)
    shared = [name for name in wanted if name in found]
    if wanted and not shared:
        return "they were not recorded"
    names = [name for name in shared if wanted[name] - found[name] and found[name] - wanted[name]]
    return f"{names[0]} and {len(names) - 1} more" if len(names) > 1 else "".join(names)


def _group_by_name(weights: Iterable[str]) -> dict[str, Counter[str]]:
    digests: dict[str, Counter[str]] = defaultdict(Counter)
    for entry in weights:
        name, _, digest = entry.rpartition(" ")
        digests[name][digest] += 1
    return digests
