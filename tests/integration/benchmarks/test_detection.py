"""The short form of `make bench NAME=detection`."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.detection.jobs import run_trial
from benchmarks.detection.programs import TRIALS
from benchmarks.detection.trial import Trial

pytestmark = pytest.mark.torch


def test_lost_state_is_reported(tmp_path: Path) -> None:
    name, noise = "second_rank_c_memory", "both"
    trial = replace(TRIALS[name], noise=noise)
    job = run_trial(tmp_path, trial)
    assert job.has_changed
    assert (job.status, job.reason) == ("False", "StepsDiffer")
    assert f"rank {trial.ranks - 1}" in job.checks["difference"]


def test_rounding_is_not_reported(tmp_path: Path) -> None:
    job = run_trial(tmp_path, Trial(model="transformer", noise="backward", faults=2))
    assert [recovery.has_changed for recovery in job.recoveries] == [True, True]
    assert job.status == "True"


def test_noise_in_forward_passes_is_unknown(tmp_path: Path) -> None:
    job = run_trial(tmp_path, Trial(noise="both", precision="bfloat16"))
    assert (job.status, job.reason) == ("Unknown", "StepsClose")
