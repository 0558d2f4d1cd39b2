"""Privacy accounting: which releases a job has made, and the epsilon that they add up to. Pure.

A *release* is one use of the Gaussian mechanism: a step of DP-SGD, or a sync point of DP-FedAvg. Its samples, its noise
and all other random numbers are determined by the run, the world size and the release's index. A step that is lost
and repeated is therefore the same release and counts once. Anything that could change a step's result (another
job, other arguments, another world size, now or at an earlier step) gives it new samples and new noise, and it then
counts separately.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from scipy.optimize import brentq

from disttrain_contract.strategy import SAMPLE
from disttrain_runtime.task.strategies.privacy.bounds import Release, compute_prv_epsilon, compute_rdp_epsilon


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """Consecutive releases of one run that were made, or may have been. The field names are keys in `privacy.json`.

    Attributes:
        run: Hash of the model's lineage, which covers everything except the index that determines a release.
        world_size: Number of ranks (DP-SGD) or of replicas (DP-FedAvg).
        noise_multiplier: Standard deviation of the noise divided by the clipping norm.
        sample_rate: Probability that a sample or worker takes part in a release.
        first: Index of the first release.
        end: Index after the last release.
        unit: The unit of privacy: a sample or a worker.
        reach: DP-FedAvg only: the number of completed steps at the last release. A later run may use another sync
            interval and cannot derive it.
    """

    run: str
    world_size: int
    noise_multiplier: float
    sample_rate: float
    first: int = 0
    end: int = 0
    unit: str = SAMPLE
    reach: int = 0


def merge_spans(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Return sorted, disjoint, non-empty spans that cover the same releases."""
    merged: list[Span] = []
    for span in sorted(spans, key=lambda span: (_get_identity(span), span.first)):
        last = merged[-1] if merged else None
        if last is not None and _get_identity(span) == _get_identity(last) and span.first <= last.end:
            merged[-1] = replace(last, end=max(last.end, span.end), reach=max(last.reach, span.reach))
        elif span.end > span.first:
            merged.append(span)
    return tuple(merged)


def compute_epsilon(spans: Iterable[Span], delta: float) -> float:
    """Return an upper bound on the epsilon at `delta` of all distinct releases in the spans, or 0 if there are none.

    It is the lower of the two bounds in `bounds`, and can take about a second to compute.
    """
    counts = _count_releases(spans)
    return min(compute_rdp_epsilon(counts, delta), compute_prv_epsilon(counts, delta))


def compute_running_epsilon(past: Sequence[Span], current: Span, limit: int, delta: float) -> float:
    """Return a bound like that of `compute_epsilon` that is cheap enough to report after each step.

    The PRV bound is computed for up to 1/8 more releases than were made, so that most calls find it in the cache.
    Nothing is added for the first 16 releases, or once the current span has reached its limit.

    Args:
        past: Releases that earlier groups have made.
        current: The releases of this group so far.
        limit: The `end` that the current span can reach.
        delta: The delta at which epsilon is computed.
    """
    counts = _count_releases([*past, current])
    final = _count_releases([*past, replace(current, end=max(limit, current.end))])
    rounded = {release: min(_round_up(count), final[release]) for release, count in counts.items()}
    return min(compute_rdp_epsilon(counts, delta), compute_prv_epsilon(rounded, delta))


def find_release_limit(past: Sequence[Span], current: Span, planned: int, delta: float, target_epsilon: float) -> int:
    """Return the largest `end` for the current span that keeps the total within the target epsilon.

    Args:
        past: Releases that were already made.
        current: The span to extend. The result is at least its `first`.
        planned: Number of releases in the complete task, and the upper bound of the search.
        delta: The delta at which epsilon is computed.
        target_epsilon: The budget.
    """
    low, high = current.first, planned

    def measure_excess(position: float) -> float:
        nonlocal low, high
        end = round(position)
        epsilon = compute_epsilon([*past, replace(current, end=end)], delta)
        if epsilon <= target_epsilon:
            low = max(low, end)
        else:
            high = min(high, end - 1)
        return min(epsilon, 10 * target_epsilon) - target_epsilon  # Epsilon may be infinite.

    # Each start of the ranks waits for this search. Interpolation needs about half as many bounds as bisection.
    if measure_excess(planned) > 0 > measure_excess(current.first):
        brentq(measure_excess, current.first, planned, xtol=1, disp=False)
    while low < high:
        measure_excess((low + high + 1) // 2)
    return low


def compute_reservation_end(release: int, limit: int) -> int:
    """Return how far to write the ledger ahead when the release with this index begins.

    Reserving 1/64 ahead makes writes rare, and overstates the number of releases by at most that much after a crash.
    """
    return min(max(limit, release + 1), release + 1 + release // 64)


def _get_identity(span: Span) -> tuple[str, str, int, float, float]:
    """Return the fields that two spans must share for equal indices to mean the same release."""
    return span.run, span.unit, span.world_size, span.noise_multiplier, span.sample_rate


def _count_releases(spans: Iterable[Span]) -> Counter[Release]:
    counts: Counter[Release] = Counter()
    for span in merge_spans(spans):
        counts[Release(span.noise_multiplier, span.sample_rate)] += span.end - span.first
    return counts


def _round_up(count: int) -> int:
    """Round up to a number with four significant bits."""
    unit = 1 << max(0, count.bit_length() - 4)
    return -(-count // unit) * unit
