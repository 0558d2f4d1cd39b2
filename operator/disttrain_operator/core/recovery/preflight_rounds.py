"""Chooses the rounds of a preflight check and finds the faulty pods. `preflight` acts on the verdict.

Nothing is stored. The agents report all their results, and each call replays the rounds up to the first one that lacks
a result. Each pod first runs alone, and then in a pair. As in DLRover's node check, the pods of a pair that fails or is
slow get partners that have passed, and each pod's best time is compared with the median.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low

from disttrain_contract.preflight import MAX_ROUNDS, PreflightOutcome, PreflightRequest, PreflightResult, find_worst
from disttrain_operator.core.model import Pod, PreflightSpec
from disttrain_operator.core.wording import format_count

FAILED_ROUNDS = 2
SLOW_ROUNDS = 3
"""A pod is faulty after failing or being slow in this many rounds, unless it has passed one."""
CPU_JITTER_SECONDS = 0.05
GPU_JITTER_SECONDS = 0.001
"""Added to the limit for an all-reduce. gloo needs several threads to run, which takes that long on a busy node."""
_MIN_COMPARED_PODS = 3
"""With fewer pods, there is only one pair. With exactly this many, only one of the three pairs lacks the slow pod."""


@dataclass(slots=True)
class Verdict:
    """The state of a check. Pods are identified by their group rank."""

    requests: dict[int, PreflightRequest] = field(default_factory=dict)
    """The checks that the current round still waits for. The other fields are final only if this is empty."""
    faulty: dict[int, str] = field(default_factory=dict)
    slow: dict[int, str] = field(default_factory=dict)
    unknown: dict[int, str] = field(default_factory=dict)
    network_failure: PreflightResult | None = None
    """The worst result, if every all-reduce between pods has failed."""
    summary: str = ""


def judge_pods(spec: PreflightSpec, incarnation: int, pods: Mapping[int, Pod]) -> Verdict:
    """Return the next requests or the final verdict for the members of a complete group."""
    rounds = _Rounds(spec, incarnation, pods)
    verdict = rounds.verdict
    passed = rounds.check_devices()
    if not verdict.requests and not verdict.faulty:
        # Pods of one node share its link and reach each other faster, so their times could not be compared.
        by_node = {pods[rank].node: rank for rank in reversed(passed)}
        ranks = sorted(by_node.values()) if len(by_node) > 1 else passed
        if len(ranks) > 1:
            rounds.check_links(ranks)
        else:
            verdict.summary += "; there is no other pod to compare with"
    return verdict


class _Rounds:
    def __init__(self, spec: PreflightSpec, incarnation: int, pods: Mapping[int, Pod]) -> None:
        self.verdict = Verdict()
        self._spec = spec
        self._pods = pods
        self._round = 0
        # Before a group runs, a pod can be recreated within the same incarnation.
        self._check = hashlib.sha256(f"{incarnation}{[pod.uid for pod in pods.values()]}".encode()).hexdigest()[:16]
        reports = {rank: pod.report.preflight for rank, pod in pods.items() if pod.report is not None}
        self._reports = {rank: report for rank, report in reports.items() if report and report.check == self._check}
        self._results = {(rank, r.round): r for rank, report in self._reports.items() for r in report.results}

    def _run(self, groups: Sequence[tuple[int, ...]]) -> dict[tuple[int, ...], PreflightResult]:
        """Return the result of each pod or pair in the next round. If one is missing, request it and return nothing."""
        number = self._round
        self._round += 1
        for ranks in groups:
            request = PreflightRequest(check=self._check, round=number, timeout_seconds=self._spec.timeout_seconds)
            if len(ranks) > 1:
                request = replace(
                    request,
                    address=self._pods[ranks[0]].ip or "",
                    port=self._reports[ranks[0]].port,
                    devices=min(self._reports[rank].devices for rank in ranks),
                )
            for position, rank in enumerate(ranks):
                if (rank, number) not in self._results:
                    self.verdict.requests[rank] = replace(request, position=position)
        if self.verdict.requests:
            return {}
        return {ranks: find_worst(self._results[rank, number] for rank in ranks) for ranks in groups}

    def check_devices(self) -> list[int]:
        """Run each pod alone, and return the pods whose results are right."""
        verdict = self.verdict
        history: dict[int, list[PreflightResult]] = defaultdict(list)
        best: dict[int, PreflightResult] = {}
        suspects = list(self._pods)
        while results := self._run([(rank,) for rank in suspects]):
            for (rank,), result in results.items():
                history[rank].append(result)
            best = _find_best(history)
            medians = _compute_medians(best)
            repeated = []
            for (rank,), result in results.items():
                if result.outcome is PreflightOutcome.WRONG:
                    verdict.faulty[rank] = result.message
                elif result.outcome is PreflightOutcome.SKIPPED:
                    verdict.unknown[rank] = f"not checked: {result.message}"
                elif not self._is_fast(best.get(rank), medians) and not self._blame(
                    rank, history[rank], medians, "device check"
                ):
                    repeated.append(rank)
            suspects = repeated
        devices = format_count(sum(self._reports[rank].devices for rank in best), "device")
        verdict.summary = f"{devices} computed the right result"
        return [rank for rank in best if rank not in verdict.unknown]

    def check_links(self, ranks: list[int]) -> None:
        """Run pairs until each pod has passed with one partner, or has not passed with several healthy ones."""
        uses_cpu = any(result.is_cpu for result in self._results.values())
        jitter = CPU_JITTER_SECONDS if uses_cpu else GPU_JITTER_SECONDS
        history: dict[int, list[PreflightResult]] = defaultdict(list)
        partners: dict[int, list[int]] = defaultdict(list)
        suspects = ranks
        medians: dict[str, float] = {}
        pairs = _pair_round_robin(ranks, 0)
        turn = 0
        while self._round < MAX_ROUNDS and (results := self._run(pairs)):
            for pair, result in results.items():
                for rank, partner in (pair, pair[::-1]):
                    history[rank].append(replace(result, model=""))  # Links are compared across device models.
                    partners[rank].append(partner)
            best = _find_best(history)
            medians = _compute_medians(best)
            healthy = {rank for rank in ranks if self._is_fast(best.get(rank), medians, jitter)}
            turn += 1
            if turn < _MIN_COMPARED_PODS and (not healthy or len(ranks) == _MIN_COMPARED_PODS):
                pairs = _pair_round_robin(ranks, turn)
                continue
            suspects = []
            for rank in sorted(set(ranks) - healthy):
                evidence = [r for r, partner in zip(history[rank], partners[rank], strict=True) if partner in healthy]
                has_two_partners = len(healthy.intersection(partners[rank])) > 1
                if not (has_two_partners and self._blame(rank, evidence, medians, "all-reduce with healthy pods")):
                    suspects.append(rank)
            pairs = _pair_with_healthy(suspects, healthy, partners)
        if not self.verdict.requests:
            worst = {rank: find_worst(results) for rank, results in history.items() if results}
            self._summarize_links(worst, suspects, medians.get(""))

    def _summarize_links(self, worst: Mapping[int, PreflightResult], suspects: list[int], median: float | None) -> None:
        verdict = self.verdict
        for rank, result in worst.items():
            if rank in suspects or result.outcome is PreflightOutcome.WRONG:
                problem = result.message or "it was slow"
                verdict.unknown[rank] = f"the all-reduce does not show which pod is at fault: {problem}"
        if median is not None:
            megabytes = max(result.megabytes for result in self._results.values())
            verdict.summary += (
                f"; the median all-reduce between {len(worst)} pods reached {megabytes / median:.0f} MB/s"
            )
        elif all(result.outcome is not PreflightOutcome.SKIPPED for result in worst.values()):
            verdict.network_failure = find_worst(worst.values())
        if len(worst) < _MIN_COMPARED_PODS:
            verdict.summary += "; two pods are too few to tell whether one of them has a slow or faulty link"

    def _is_fast(self, best: PreflightResult | None, medians: Mapping[str, float], jitter: float = 0.0) -> bool:
        return best is not None and best.seconds <= self._spec.slowdown_factor * medians[best.model] + jitter

    def _blame(self, rank: int, results: list[PreflightResult], medians: Mapping[str, float], operation: str) -> bool:
        """Record a pod that has passed no round as faulty or slow. Return False if that takes more rounds."""
        failed = [r for r in results if r.outcome in (PreflightOutcome.WRONG, PreflightOutcome.FAILED)]
        factors = [r.seconds / medians.get(r.model, 1.0) for r in results if r.outcome is PreflightOutcome.PASSED]
        rounds = len(failed) + len(factors)
        if len(failed) >= FAILED_ROUNDS:
            self.verdict.faulty[rank] = f"the {operation} failed in {len(failed)} rounds: {find_worst(failed).message}"
        elif rounds >= SLOW_ROUNDS:
            self.verdict.slow[rank] = (
                f"the {operation} took {min(factors):.1f} times as long as the median, in the best of {rounds} rounds "
                "(spec.preflight.slowdownFactor)"
            )
        else:
            return False
        return True


def _find_best(history: Mapping[int, list[PreflightResult]]) -> dict[int, PreflightResult]:
    passed = {rank: [r for r in results if r.outcome is PreflightOutcome.PASSED] for rank, results in history.items()}
    return {rank: min(results, key=lambda result: result.seconds) for rank, results in passed.items() if results}


def _compute_medians(best: Mapping[int, PreflightResult]) -> dict[str, float]:
    """Return the median seconds of each device model. They are positive whatever the agents have reported."""
    times = defaultdict(list)
    for result in best.values():
        times[result.model].append(max(result.seconds, 1e-9))
    return {model: median_low(seconds) for model, seconds in times.items()}


def _pair_round_robin(ranks: list[int], turn: int) -> list[tuple[int, int]]:
    """Return other pairs in each turn, by the circle method. With an odd number of pods, one is left out."""
    fixed = 1 - len(ranks) % 2
    order = ranks[:fixed] + ranks[fixed + turn :] + ranks[fixed : fixed + turn]
    return [(order[index], order[-1 - index]) for index in range(len(order) // 2)]


def _pair_with_healthy(
    suspects: list[int], healthy: set[int], partners: Mapping[int, list[int]]
) -> list[tuple[int, int]]:
    """Give each suspect the healthy partner that it has had least often, as long as there are any."""
    free = sorted(healthy)
    pairs = []
    for rank in suspects[: len(free)]:
        partner = min(free, key=partners[rank].count)
        free.remove(partner)
        pairs.append((partner, rank))
    return pairs
