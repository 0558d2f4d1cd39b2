"""Keeps a script from training without the `spec.strategy` of its job, which only a `TrainingSession` applies."""

from __future__ import annotations

import os
from functools import cache

from disttrain_contract import env
from disttrain_contract.features import Feature
from disttrain_runtime.errors import StrategyError
from disttrain_runtime.instrumentation.exits import exit_rank
from disttrain_runtime.rank.connection import connect
from disttrain_runtime.rank.features import describe_features_off, switch_off


@cache
def _has_strategy() -> bool:
    return env.RUN in os.environ and not env.run_from_json(os.environ[env.RUN]).strategy.is_default


def check_unprotected_training() -> None:
    """End a rank that trains before any session. After a session, which may have taken days, only tell the status."""
    if not _has_strategy() or (connection := connect()) is None or connection.is_taken_over:
        return
    if connection.session_count:
        switch_off(Feature.STRATEGIES, "it applies only inside a protected training call", "for some later updates")
        return
    reasons = "".join(f" ({reason})" for reason in describe_features_off())
    error = StrategyError(
        f"the script trains outside Trainer, Lightning, a resumable loop and protect(){reasons}. For a loop of your "
        "own with DistributedDataParallel, set spec.recovery.resumeLoops (--resume-loops). Leave out any warm-up "
        "updates before training"
    )
    exit_rank(error.failure_class, error.exit_code, str(error))
