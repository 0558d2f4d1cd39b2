"""The account of a private run while a group trains: opened with the group, written before anything is told."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, replace
from hashlib import blake2b

import torch

from disttrain_contract.messages import EarlyTermination
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import SAMPLE, Privacy
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import EntrypointError, StorageError
from disttrain_runtime.strategies.privacy.accountant import Span, affordable, epsilon, reserve
from disttrain_runtime.strategies.privacy.ledger import Book, Ledger, decode
from disttrain_runtime.strategies.privacy.lineage import OPENING
from disttrain_runtime.strategies.privacy.noise import SCHEME

PATIENCE = 540.0
"""Seconds. The other ranks wait in a collective meanwhile, and their agents end them after 900."""
_LOOK_SECONDS = 1.0


class Account:
    """One rank's view of it; rank 0 writes. Releases are counted from 0: steps, or exchanges (see `Span.unit`)."""

    def __init__(
        self, privacy: Privacy, ledger: Ledger | None, book: Book, span: Span, say: Callable[[str], None],
        *, last: int, among: int, meetings: Sequence[int] = (),
    ) -> None:  # fmt: skip
        """With what `opened` gave. `span` begins and ends with the release that comes next; the task would make `last` of them.
        `among`: how many there are of what hides. `say` tells a person. `meetings`: steps behind which releases are, if not behind each."""
        require_same_unit(book.spans, span)
        self._ledger, self.secret, self.span = ledger, book.secret, span
        self._past, self._reserved = book.spans, span.first
        self._say, self._said, self._meetings = say, "", meetings
        if ledger is not None and (sentence := doubt(privacy, among)):
            say(sentence)
        self.delta = usual_delta(among) if privacy.delta is None else privacy.delta
        self.target = privacy.target_epsilon
        self.limit = last if self.target is None else affordable(book.spans, span, last, self.delta, self.target)
        """How many releases there may be."""

    def reserve(self, number: int, enter: Callable[[Phase], None]) -> None:
        """What a release may tell is written down before it begins; nobody can see anything of it without rank 0's part. A volume that is
        full or away for some minutes is waited for: `enter` hears of it."""
        if self._ledger is None or number < self._reserved:
            return
        end, patience = reserve(number, self.limit), time.monotonic() + PATIENCE
        reach = self._meetings[end - 1] if self._meetings else 0
        while number >= self._reserved:
            try:
                self._ledger.add(replace(self.span, end=end, reach=reach))
                self._reserved = end
            except StorageError as error:
                if time.monotonic() > patience:
                    raise
                enter(Phase.SAVING)
                self._complain(f"{error}; training waits, for what it spends must be written down before")
                time.sleep(_LOOK_SECONDS)

    def _complain(self, trouble: str) -> None:
        if trouble != self._said:
            self._say(trouble)
        self._said = trouble

    def epsilon(self, released: int) -> float:
        """A recovery counts what the ledger says, which may be some releases more than there were, and never fewer."""
        return epsilon([*self._past, replace(self.span, end=released)], self.delta)

    def metrics(self, released: int) -> dict[str, float]:
        """For the report. An epsilon says nothing without its delta."""
        return {"epsilon": self.epsilon(released), "delta": self.delta}

    def ending(self, step: int, total_steps: int) -> EarlyTermination:
        """Why training ends at this step, where the limit is. Raises EntrypointError where that is before the first."""
        if not step:
            raise EntrypointError(
                f"strategy.privacy.targetEpsilon {self.target or 0:g} does not pay for one step or exchange: raise it, or noiseMultiplier"
            )
        message = (
            f"epsilon {self.epsilon(self.limit):.3g} of {self.target or 0:g} (delta {self.delta:g}) is spent after step {step} of {total_steps}, "
            "and going on would spend more"
        )
        return EarlyTermination(reason="TargetEpsilonReached", message=message)


def opened(config: WorkerConfig, group: Group, trained: int) -> tuple[Ledger | None, Book]:
    """The job's ledger, which only rank 0 has, and what it says. A collective, once for each group. `trained`: the model's steps so far."""
    if config.job_dir is None:
        raise EntrypointError(
            "strategy.privacy needs a checkpoint volume: without it a restart would forget what was spent"
        )
    holder = FenceHolder(config.identity.job_uid, config.identity.incarnation)
    ledger = Ledger(config.job_dir, holder) if group.is_rank_zero else None
    return ledger, decode(group.broadcast_bytes(ledger.open(trained).encode() if ledger is not None else None))


def usual_delta(among: int) -> float:
    """With one chance in ten that it fails for any of them at all."""
    return 0.1 / among


def doubt(privacy: Privacy, among: int) -> str | None:
    """What a person should know who chose delta, before hours are spent on it."""
    if privacy.delta is None or privacy.delta * among < 1:
        return None
    return (
        f"strategy.privacy.delta is {privacy.delta:g}, but there are {among} {privacy.unit}s: what publishes one of them whole would keep such a "
        f"promise, whatever epsilon is; choose a delta well below {1 / among:.2g}, or leave it out for {usual_delta(among):.2g}"
    )


def run_name(config: WorkerConfig, device: torch.device, opening: int) -> str:
    """What decides what a step computes, but for the number of ranks and the model: job and configuration.

    On an accelerator the last bits of a step may differ when it is run again, and every further step makes them more. So
    what another group runs there is another release: noise of its own, and it counts beside the first. `opening`: the number that the
    ledger has drawn for this group. Its incarnation would not do: who starts a run again by hand begins with the first one each time.
    """
    # These may be edited while it trains, and pods keep what they were made with.
    run = replace(config.run, hang_timeout_seconds=None, buddy_every_steps=None, elastic=False)
    text = f"{config.identity.job_uid}/{SCHEME}/{json.dumps(asdict(run), sort_keys=True)}"
    name = blake2b(text.encode(), digest_size=12).hexdigest()
    return name if device.type == "cpu" else f"{name}{OPENING}{opening}"


def require_same_unit(past: Iterable[Span], own: Span) -> None:
    """Epsilons of samples and of workers do not add up; nor do those of workers that had other parts of the data."""
    for span in past:
        if span.unit != own.unit:
            raise EntrypointError(
                f"this job's account is of each {span.unit} (strategy.privacy.unit), and cannot go on as one of each {own.unit}: "
                "give the job another name"
            )
        if own.unit != SAMPLE and span.world_size != own.world_size:
            raise EntrypointError(
                f"this job's account is of each of {span.world_size} workers, and there are {own.world_size} now, with other parts of the data: "
                f"go on with {span.world_size}, or give the job another name"
            )
