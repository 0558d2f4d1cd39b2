"""How a private model came to be: which runs, of how many ranks, have trained it, each from which step on. Pure.

What a step computes follows from the run, the number of ranks and the model that it begins with, and that one from the steps
before. So the lineage and the step are the name of a release. Where a number of ranks comes back to a model that others have
trained meanwhile, its sample and its noise are new; had they been drawn before, the difference of two results would be bare.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from hashlib import blake2b

from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.strategies.privacy.accountant import Span, merged

KEY = "lineage"
"""In the state of a strategy, and so in every checkpoint."""
OPENING = "/opening "
"""Parts the name of a run from that of the group that went on with it on an accelerator."""
Lineage = tuple[tuple[str, int, int], ...]
"""Run, number of ranks, first step; the oldest first."""


def continued(lineage: Lineage, run: str, world_size: int, step: int) -> Lineage:
    """With those who train from this step on. Who began here before and finished no step has left nothing behind.

    Raises EntrypointError for a model that was trained without privacy.
    """
    past = tuple(stretch for stretch in lineage if stretch[2] < step)
    if step > 0 and not past:
        raise EntrypointError(
            f"the model was trained for {step} steps without strategy.privacy, and nobody knows what they tell: "
            "a run with it cannot go on from one without. Give the job another name"
        )
    return past if past and past[-1][:2] == (run, world_size) else (*past, (run, world_size, step))


def completed(
    spans: tuple[Span, ...], lineage: Lineage, step: int, count: Callable[[int], int] = int, run: str | None = None
) -> tuple[Span, ...]:
    """With all that has trained the model until this step: a ledger that was put back, or copied before the model, may be older than that.
    `count`: releases in so many steps of this `run`. Those of another run only the ledger can count.
    Raises EntrypointError where it cannot."""
    past = tuple(stretch for stretch in lineage if stretch[2] < step)
    ends = [*(first for *_, first in past[1:]), step][: len(past)]
    for number, ((trained_by, _, first), end) in enumerate(zip(past, ends, strict=True), start=1):
        known = [span for span in spans if span.run == name_of(past[:number])]
        if known and (run is None or _configured(trained_by) == _configured(run)):
            whole = replace(known[0], first=count(first), end=count(end))
        elif any(span.reach >= end for span in known):  # with gaps, if it was put back while that run went on
            whole = replace(known[0], first=min(s.first for s in known), end=max(s.end for s in known))
        else:
            raise EntrypointError(
                f"privacy.json is older than the model: it does not know all that has trained it from step {first} on, "
                "and so not what that has spent: put a newer copy back, or give the job another name"
            )
        spans = merged([*spans, whole])
    return spans


def _configured(run: str) -> str:
    """Whichever group went on with it."""
    return run.split(OPENING)[0]


def name_of(lineage: Lineage) -> str:
    """Equal for equal lineages only."""
    return blake2b(json.dumps(lineage).encode(), digest_size=12).hexdigest()
