"""Warns about settings of a strategy that can make the model worse."""

from __future__ import annotations

from datetime import datetime

from disttrain_contract.strategy import DILOCO, StrategyConfig
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.model import Status
from disttrain_operator.core.warnings import clear_warnings, set_warning

_DEFAULT_OUTER_SETTINGS = (
    "diLoCo's default outer settings amplify the local updates up to 7 times, so a learning rate that was tuned "
    "without diLoCo can give a much worse model. Lower that rate, or try synchronization.outerLearningRate 0.3. "
    "Set outerLearningRate to 0.7 to keep the default without this warning"
)


def update_strategy_warning(strategy: StrategyConfig, status: Status, now: datetime) -> Status:
    """Warn if DiLoCo has neither outer setting. A finished job keeps the warning, because it concerns the result."""
    sync = strategy.synchronization
    if sync.method == DILOCO and sync.outer_learning_rate is None and sync.outer_momentum is None:
        return set_warning(status, WarningType.STRATEGY, "DefaultOuterSettings", _DEFAULT_OUTER_SETTINGS, now)
    return clear_warnings(status, WarningType.STRATEGY)
