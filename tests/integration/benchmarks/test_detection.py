"""The short form of `make bench NAME=detection`."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.detection.jobs import JobResult, cut_after_alarm, run_trial
from benchmarks.detection.programs import TRIALS
from benchmarks.detection.trial import Recovery, Trial
from disttrain_contract.losses import Difference

pytestmark = [pytest.mark.torch, pytest.mark.more]


@pytest.mark.parametrize(("name", "mode"), [("first_moments", "deterministic"), ("second_rank_c_memory", "float32")])
def test_lost_state_is_reported(name: str, mode: str, tmp_path: Path) -> None:
    trial = replace(TRIALS[name], mode=mode)
    job = run_trial(tmp_path, trial)
    assert job.has_changed
    assert (job.status, job.reason) == ("False", "StepsDiffer")
    assert f"rank {trial.ranks - 1}" in job.checks["difference"]


def test_rounding_is_not_reported(tmp_path: Path) -> None:
    job = run_trial(tmp_path, Trial(model="transformer", mode="float32", faults=2))
    assert [recovery.has_changed for recovery in job.recoveries] == [True, True]
    assert job.status == "True"


def test_recoveries_after_an_alarm_do_not_count() -> None:
    recoveries = [Recovery(step, True, [0.1]) for step in (40, 80, 120)]
    job = JobResult("False", "StepsDiffer", {"difference": Difference(83, "loss", 1.0, 1.1).describe(0)}, recoveries)
    assert cut_after_alarm(job).recoveries == recoveries[:2]
