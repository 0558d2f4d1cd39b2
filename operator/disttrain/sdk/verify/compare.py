"""Compares the records of one rank's steps with the records of an earlier attempt. Pure.

Losses may differ by rounding. Digests cannot, so they count only where rounding has no effect: before the first update
after a restore, and if the repeated steps have led to the same parameters.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from disttrain_contract.losses import EMPTY_SAMPLE, Precision, StepComparison
from disttrain_contract.verification import RankRecord


@dataclass(frozen=True, slots=True)
class RankComparison:
    """The result for the steps that one rank has repeated after one fault.

    Attributes:
        difference: The first one, or an empty string.
        is_identical: Whether the losses and the trained parameters were bit-identical.
    """

    repeated_steps: int
    losses: StepComparison
    difference: str
    is_identical: bool
    doubt: str = ""
    """A difference that rounding may explain, as when the model generates its own batches."""


def compare_repeated_steps(before: Sequence[RankRecord], after: Sequence[RankRecord]) -> RankComparison:
    """Compare the steps that a rank has made after a fault with the latest attempts before it."""
    latest = {record.step: record for record in before}
    pairs = [(latest[record.step], record) for record in after if record.step in latest]
    if not pairs:
        return RankComparison(0, StepComparison(()), "", is_identical=False)
    start = latest.get(max((step for step in latest if step < pairs[0][0].step), default=0))
    losses = StepComparison((earlier.outcome for earlier, _ in pairs), start.outcome.weights if start else EMPTY_SAMPLE)
    for _, repeated in pairs:
        losses.add(repeated.outcome)
    (first, restored), (last, repeated) = pairs[0], pairs[-1]
    is_identical = bool(last.trained) and last.trained == repeated.trained and not (losses.rounding or losses.doubt)
    where = f"step {first.step} on rank {first.rank}"
    found = []
    # A program may change its weights between two updates, and in that case with rounding.
    if first.before_update != restored.before_update and any(r.after_update == first.before_update for r in before):
        found.append(f"the weights before repeated {where} were not restored")
    if _has_other_batch(first, restored):
        found.append(f"repeated {where} has another batch, so the data position or the random state was not restored")
    if losses.difference is not None:
        found.append(losses.difference.describe(first.rank))
    is_exact = is_identical or repeated.precision is Precision.DETERMINISTIC
    if is_exact and (names := _describe_changed_weights(last.weights, repeated.weights)):
        found.append(f"the weights after repeated step {last.step} on rank {last.rank} differ: {names}")
    if _has_lost_copy(pairs, is_identical=is_identical):
        found.append(
            f"a tensor with the shape of a parameter was not restored before {where}, such as an average of the "
            "weights or the state of an optimizer"
        )
    doubts = [f"repeated step {a.step} on rank {a.rank} has another batch" for a, b in pairs if _has_other_batch(a, b)]
    doubts += [losses.doubt.describe(first.rank)] if losses.doubt else []
    return RankComparison(len(pairs), losses, next(iter(found), ""), is_identical, next(iter(doubts), ""))


def _has_other_batch(earlier: RankRecord, repeated: RankRecord) -> bool:
    return earlier.loaded_batch not in ("", *repeated.batches) and len(repeated.batches) >= len(earlier.batches)


def _has_lost_copy(pairs: Sequence[tuple[RankRecord, RankRecord]], *, is_identical: bool) -> bool:
    if is_identical and len(pairs) > 1:  # Unlike state, a temporary has the right value again after one step.
        return all(
            repeated.copies and set(earlier.changed_copies) - set(repeated.copies) for earlier, repeated in pairs
        )
    earlier, repeated = pairs[0]
    return bool(repeated.copies and set(earlier.carried_copies) - set(repeated.copies))


def compare_with_baseline(baseline: Iterable[RankRecord], steps: Iterable[RankRecord]) -> Iterator[str]:
    """Yield the differences between the steps of any ranks and the steps of an undisturbed run, earliest first."""
    expected = {(record.rank, record.step): record for record in baseline}
    processes = set()
    for record in sorted(steps, key=lambda record: (record.step, record.rank)):
        where = f"step {record.step} on rank {record.rank}"
        if (wanted := expected.get((record.rank, record.step))) is None:
            yield f"the undisturbed run has no {where}"
            return
        # The first record of a process also has the passes of a warm-up, and lacks the passes that followed the last
        # update.
        count = 0 if (record.rank, record.incarnation) in processes else min(len(wanted.batches), len(record.batches))
        processes.add((record.rank, record.incarnation))
        if wanted.batches[-count:] != record.batches[-count:]:
            yield f"the batch of {where}"
        if wanted.rates != record.rates:
            yield f"the learning rate of {where}"
        if names := _describe_changed_weights(wanted.weights, record.weights):
            yield f"the weights after {where}: {names}"


def compare_ends(baseline: Iterable[RankRecord], records: Iterable[RankRecord]) -> Iterator[str]:
    """Yield the differences between the last records of each rank in two runs."""
    ends = {record.rank: record for record in records}
    for rank, wanted in sorted({record.rank: record for record in baseline}.items()):
        if (end := ends.get(rank)) is None or (end.kind, end.step) != (wanted.kind, wanted.step):
            yield f"the number of steps on rank {rank}"
        elif names := _describe_changed_weights(wanted.weights, end.weights):
            yield f"the final weights on rank {rank}: {names}"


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
