"""Privacy accounting: which releases a job has made, and the epsilon that they add up to. Pure.

A *release* is one use of the Gaussian mechanism: a step of DP-SGD, or a sync point of DP-FedAvg. Its samples, its noise
and all other random numbers are determined by the run, the world size and the release's index. A step that is lost
and repeated is therefore the same release and counts once. Anything that could change a step's result (another
job, other arguments, another world size, now or at an earlier step) gives it new samples and new noise, and it then
counts separately.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np
from opacus.accountants import RDPAccountant
from opacus.accountants.analysis import rdp

from disttrain_contract.strategy import SAMPLE

RDP_ORDERS = tuple(RDPAccountant.DEFAULT_ALPHAS)
"""Rényi orders to optimize over. Using the orders of Opacus gives the same epsilon as its accountant."""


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
    """Return the epsilon at `delta` of all distinct releases in the spans, or 0 if there are none.

    This composes the Rényi differential privacy of the subsampled Gaussian mechanism (Mironov, Talwar and Zhang 2019,
    arXiv:1908.10530) and converts it to (epsilon, delta).
    """
    merged = merge_spans(spans)
    if not merged:
        return 0.0
    total = sum(_compute_release_rdp(s.sample_rate, s.noise_multiplier) * (s.end - s.first) for s in merged)
    epsilon, _ = rdp.get_privacy_spent(orders=RDP_ORDERS, rdp=total, delta=delta)
    return max(0.0, float(epsilon))  # With much noise and a large delta, the bound can be negative.


def find_release_limit(past: Sequence[Span], current: Span, planned: int, delta: float, target_epsilon: float) -> int:
    """Return the largest `end` for the current span that keeps the total within the target epsilon.

    Args:
        past: Releases that were already made.
        current: The span to extend. The result is at least its `first`.
        planned: Number of releases in the complete task, and the upper bound of the search.
        delta: The delta at which epsilon is computed.
        target_epsilon: The budget.
    """
    low = current.first
    high = planned
    while low < high:
        middle = (low + high + 1) // 2
        if compute_epsilon([*past, replace(current, end=middle)], delta) <= target_epsilon:
            low = middle
        else:
            high = middle - 1
    return low


def compute_reservation_end(release: int, limit: int) -> int:
    """Return how far to write the ledger ahead when the release with this index begins.

    Reserving 1/64 ahead makes writes rare, and overstates the number of releases by at most that much after a crash.
    """
    return min(max(limit, release + 1), release + 1 + release // 64)


def _get_identity(span: Span) -> tuple[str, str, int, float, float]:
    """Return the fields that two spans must share for equal indices to mean the same release."""
    return span.run, span.unit, span.world_size, span.noise_multiplier, span.sample_rate


@lru_cache(maxsize=16)
def _compute_release_rdp(sample_rate: float, noise_multiplier: float) -> Any:
    """Return the Rényi DP of one release at each of `RDP_ORDERS`. Cached, because it takes about 0.1 s."""
    return np.asarray(rdp.compute_rdp(q=sample_rate, noise_multiplier=noise_multiplier, steps=1, orders=RDP_ORDERS))
