"""The privacy budget of a running job, which ties together the ledger, the lineage and the accountant.

Both mechanisms call `open_budget` once per group, and `PrivacyBudget.reserve` before each release. Every rank has a
budget object and computes the same keys, limit and epsilon from it. Only rank 0 writes the ledger.
"""

from __future__ import annotations

import logging
import os
import secrets
import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from disttrain_contract.env import JOB_SECRET
from disttrain_contract.messages import EarlyTermination
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import SAMPLE, Privacy
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import EntrypointError, StorageError
from disttrain_runtime.task.strategies.privacy.accountant import (
    Span,
    compute_epsilon,
    compute_reservation_end,
    compute_running_epsilon,
    find_release_limit,
)
from disttrain_runtime.task.strategies.privacy.keys import derive_noise_key, derive_secret, identify_secret
from disttrain_runtime.task.strategies.privacy.ledger import Ledger, LedgerState
from disttrain_runtime.task.strategies.privacy.lineage import (
    Lineage,
    add_lineage_releases,
    extend_lineage,
    hash_lineage,
    make_run_name,
)

logger = logging.getLogger(__name__)

WRITE_TIMEOUT_SECONDS = 540.0
"""How long to retry a ledger write. The other ranks wait in a collective, and their agents kill them after 900 s."""
_RETRY_SECONDS = 1.0
_RESET_ADVICE = (
    "If the data is new, or the earlier models have been destroyed, reset the budget: delete privacy.json in the job's "
    "directory and start with --fresh, or give the job another name."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseSchedule:
    """The releases that a mechanism plans to make.

    Attributes:
        steps: For each release of the complete task, the number of completed steps when it is made. Ascending.
        population: Number of protected units: samples in the data set, or workers.
        sample_rate: Probability that a unit takes part in a release.
        world_size: Number of ranks or replicas; see `Span`.
    """

    steps: Sequence[int]
    population: int
    sample_rate: float
    world_size: int

    def count_releases(self, completed_steps: int) -> int:
        """Return the number of releases in the first `completed_steps` steps."""
        return bisect_right(self.steps, completed_steps)


class PrivacyBudget:
    """One rank's view of the job's spent and remaining budget, valid for one group.

    Args:
        config: The job's privacy settings.
        schedule: The planned releases.
        ledger: The open ledger on rank 0; None on other ranks.
        secret: The secret from which all samples and all noise are derived.
        past: The releases that earlier groups have made or reserved.
        span: The empty span at this group's first release.

    Attributes:
        delta: The delta at which epsilon is reported.
        release_limit: Number of releases after which the schedule ends or the target epsilon would be exceeded.
    """

    def __init__(
        self,
        config: Privacy,
        schedule: ReleaseSchedule,
        ledger: Ledger | None,
        secret: bytes,
        past: Sequence[Span],
        span: Span,
    ) -> None:
        self.schedule = schedule
        self.secret = secret
        self.span = span
        self._ledger = ledger
        self._past = past
        self._reserved_end = span.first
        self._target_epsilon = config.target_epsilon
        self.delta = get_default_delta(schedule.population) if config.delta is None else config.delta
        self.release_limit = len(schedule.steps)
        if self._target_epsilon is not None:
            self.release_limit = find_release_limit(
                self._past, span, self.release_limit, self.delta, self._target_epsilon
            )

    def reserve(self, release: int, enter_phase: Callable[[Phase], None]) -> None:
        """Record a release in the ledger before it begins. Does nothing on ranks other than 0.

        The caller must ensure that no result of the release can exist before rank 0 has returned from this call. If
        the volume is full or unavailable, the write is retried for `WRITE_TIMEOUT_SECONDS`.

        Args:
            release: Index of the release, from 0.
            enter_phase: Reports to the watchdog that this rank is waiting for storage.

        Raises:
            StorageError: The ledger could not be written in time.
            FencedError: A newer incarnation has taken over the ledger.
        """
        if self._ledger is None or release < self._reserved_end:
            return
        end = compute_reservation_end(release, self.release_limit)
        reach = 0 if self.span.unit == SAMPLE else self.schedule.steps[end - 1]
        _retry_write(partial(self._ledger.add, replace(self.span, end=end, reach=reach)), enter_phase)
        self._reserved_end = end

    def close(self, enter_phase: Callable[[Phase], None]) -> None:
        """Destroy the secret of the noise once the last release is stored. It retries and raises as `reserve` does."""
        if self._ledger is not None:
            _retry_write(self._ledger.renew_secret, enter_phase)

    def derive_noise_key(self, release: int, replica: int | None = None) -> bytes:
        """Return the key for a release's noise, or for one replica's noise if each adds its own."""
        return derive_noise_key(self.secret, self.span, release, replica)

    def compute_epsilon(self, releases: int) -> float:
        """Return the epsilon after this many releases, including all that earlier groups reserved."""
        return compute_epsilon([*self._past, replace(self.span, end=releases)], self.delta)

    def compute_metrics(self, completed_steps: int) -> dict[str, float]:
        """Return the epsilon and delta to report after this many steps."""
        current = replace(self.span, end=self.schedule.count_releases(completed_steps))
        epsilon = compute_running_epsilon(self._past, current, self.release_limit, self.delta)
        return {"epsilon": epsilon, "delta": self.delta}

    def find_last_step(self, step: int, is_sync_step: Callable[[int], bool]) -> int | None:
        """Return the last sync point that the budget allows, or None if it covers the whole task.

        Args:
            step: Number of completed steps. It is the result if no further sync point is within the budget.
            is_sync_step: Whether the replicas agree on one model after a given number of steps.
        """
        if self.release_limit >= len(self.schedule.steps):
            return None
        affordable = self.schedule.steps[self.release_limit - 1] if self.release_limit else 0
        return next((candidate for candidate in range(affordable, step, -1) if is_sync_step(candidate)), step)

    def describe_termination(self, last_step: int, total_steps: int) -> EarlyTermination:
        """Explain why training ends at the result of `find_last_step`.

        Raises:
            EntrypointError: The budget does not allow any training.
        """
        target = self._target_epsilon or 0
        if not last_step and any(span.run != self.span.run for span in self._past):
            raise EntrypointError(
                f"Earlier runs in this job's directory have spent epsilon {compute_epsilon(self._past, self.delta):.3g}"
                f", so strategy.privacy.targetEpsilon ({target:g}) allows no further training. Their models still "
                f"count. Increase targetEpsilon. {_RESET_ADVICE}"
            )
        if not last_step:
            raise EntrypointError(
                f"strategy.privacy.targetEpsilon ({target:g}) is too small to reach the first sync point. "
                "Increase targetEpsilon or noiseMultiplier."
            )
        message = (
            f"Spent epsilon {self.compute_epsilon(self.release_limit):.3g} of {target:g} (delta {self.delta:g}) after "
            f"step {last_step} of {total_steps}. Further training would exceed the target."
        )
        return EarlyTermination(reason="TargetEpsilonReached", message=message)


def open_budget(
    config: Privacy,
    schedule: ReleaseSchedule,
    worker: WorkerConfig,
    group: Group,
    *,
    step: int,
    lineage: Lineage,
    layout: Mapping[str, Any] | None,
    processors: str | None,
) -> tuple[PrivacyBudget, Lineage]:
    """Open the ledger for a new group and work out the remainder of the budget. Collective.

    Args:
        config: The job's privacy settings.
        schedule: The planned releases.
        worker: This rank's configuration in the new group.
        group: The new group.
        step: Number of steps that the model has been trained for.
        lineage: The model's lineage so far.
        layout: How the model is sharded; None if it is not.
        processors: See `make_run_name`.

    Returns:
        The budget, and the model's lineage from now on.

    Raises:
        EntrypointError: There is no volume, or the ledger cannot account for this model and configuration.
    """
    ledger, state = open_ledger(worker, group, step)
    # A process that no operator has started has no secret of its job, so each of its groups draws other noise.
    secret = group.broadcast_bytes(derive_secret(os.environ.get(JOB_SECRET) or secrets.token_hex(), state.nonce))
    if processors is not None:
        processors += f"/secret {identify_secret(secret)}"  # With other noise, a repeated step is another release.
    run = make_run_name(worker, processors, state.opening, layout)
    extended = extend_lineage(lineage, run, schedule.world_size, step)
    first = schedule.count_releases(step)
    span = Span(
        run=hash_lineage(extended),
        world_size=schedule.world_size,
        noise_multiplier=config.noise_multiplier,
        sample_rate=schedule.sample_rate,
        first=first,
        end=first,
        unit=config.unit,
    )
    _check_composable(state.spans, span)
    if config.unit == SAMPLE:  # Every step is a release, whichever run made it.
        spans = add_lineage_releases(state.spans, lineage, step)
    else:
        spans = add_lineage_releases(state.spans, lineage, step, schedule.count_releases, run)
    if group.is_rank_zero and (warning := describe_weak_delta(config, schedule.population)):
        logger.warning(warning)
    budget = PrivacyBudget(config, schedule, ledger, secret, spans, span)
    # Different processors round the PRV bound differently, and all ranks must end at the same step.
    budget.release_limit = min(group.all_gather_int(budget.release_limit))
    return budget, extended


def open_ledger(worker: WorkerConfig, group: Group, step: int) -> tuple[Ledger | None, LedgerState]:
    """Open the ledger on rank 0. Return it (None on other ranks) and its contents. Collective."""
    if worker.job_dir is None:
        raise EntrypointError(
            "strategy.privacy needs a checkpoint volume, because a restart would otherwise forget the spent privacy "
            "budget. Set spec.checkpoint.volume."
        )
    holder = FenceHolder(worker.identity.job_uid, worker.identity.incarnation)
    ledger = Ledger(worker.job_dir, holder) if group.is_rank_zero else None
    return ledger, LedgerState.decode(group.broadcast_bytes(ledger.open(step).encode() if ledger is not None else None))


def get_default_delta(population: int) -> float:
    """Return the delta at which the guarantee fails for any of the units with a probability of at most 0.1."""
    return 0.1 / population


def describe_weak_delta(config: Privacy, population: int) -> str | None:
    """Return a warning if the configured delta is too large to guarantee anything."""
    if config.delta is None or config.delta * population < 1:
        return None
    return (
        f"strategy.privacy.delta is {config.delta:g}, but the number of {config.unit}s is {population}. Publishing one "
        f"of them in full would satisfy this guarantee at any epsilon. Choose a delta well below {1 / population:.2g}, "
        f"or leave it unset to use {get_default_delta(population):.2g}."
    )


def _retry_write(write: Callable[[], None], enter_phase: Callable[[Phase], None]) -> None:
    deadline = time.monotonic() + WRITE_TIMEOUT_SECONDS
    last_error = ""
    while True:
        try:
            write()
            return
        except StorageError as error:
            if time.monotonic() > deadline:
                raise
            enter_phase(Phase.SAVING)
            if str(error) != last_error:
                logger.warning("Training is paused until the privacy ledger can be written: %s", error)
            last_error = str(error)
            time.sleep(_RETRY_SECONDS)


def _check_composable(past: Iterable[Span], current: Span) -> None:
    """Raise EntrypointError unless all releases protect the same units, so that their epsilons compose."""
    for span in past:
        if span.unit != current.unit:
            raise EntrypointError(
                f"strategy.privacy.unit is {current.unit}, but this job's privacy ledger was written with unit "
                f"{span.unit}, and the two cannot be combined. {_RESET_ADVICE}"
            )
        if current.unit != SAMPLE and span.world_size != current.world_size:
            raise EntrypointError(
                f"The number of workers is {current.world_size}, but this job's privacy ledger was written with "
                f"{span.world_size}, so the data would be partitioned differently. Use {span.world_size} again. "
                f"{_RESET_ADVICE}"
            )
