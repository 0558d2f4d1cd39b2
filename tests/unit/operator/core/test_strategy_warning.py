"""Tests the warning about DiLoCo's default outer settings."""

from dataclasses import replace

import pytest

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import StrategyConfig, Synchronization
from support.snapshots import make_job, run_plan


@pytest.mark.parametrize(
    ("synchronization", "reasons"),
    [
        (Synchronization(method="diLoCo", every_steps=20), ["DefaultOuterSettings"]),
        (Synchronization(method="diLoCo", outer_learning_rate=0.7), []),
        (Synchronization(method="diLoCo", outer_momentum=0.0), []),
        (Synchronization(method="modelAveraging"), []),
    ],
)
def test_only_default_outer_settings_warn(synchronization: Synchronization, reasons: list[str]) -> None:
    job = replace(make_job(), run=RunConfig(strategy=StrategyConfig(synchronization=synchronization)))
    assert [warning.reason for warning in run_plan(job).status.warnings] == reasons
