"""An NCCL error replaces its rank and an ECC error its pod, in one recovery each and without losing a step."""

from __future__ import annotations

import pytest

from tests.support.cases import more
from tests.support.gpu.jobs import parse_results

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("program", ["own_loop", *more("task", "hf_trainer", "lightning_fit")])
def test_broken_rank_is_replaced(gpus, program):
    run = gpus.run(program, "nccl-error:0:3 ecc:1:8")
    status = run.wait(1)["status"]
    recoveries = [*status["recovery"]["history"], status["recovery"]["last"]]
    assert [(r["class"], r["rank"], r["source"], r["lostSteps"]) for r in recoveries] == [
        ("DeviceError", 0, "survivor", 0),
        ("Hardware", 1, "survivor", 0),
    ]
    assert (status["incarnation"], status["attempts"]) == (3, 1)
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed(program))


@pytest.mark.more
@pytest.mark.parametrize("program", ["own_loop", "task", "hf_trainer"])
def test_nccl_error_on_all_ranks_loses_no_step(gpus, program):
    run = gpus.run(program, "in-loss nccl-error:0:7 nccl-error:1:7")
    recovery = run.wait(1)["status"]["recovery"]
    assert (recovery["count"], recovery["last"]["restoredStep"]) == (1, 7)
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed(program))


@pytest.mark.more
def test_task_starts_over_exactly_if_all_updates_are_interrupted(gpus):
    run = gpus.run("task", "nccl-error:0:7 nccl-error:1:7")
    assert "replicas differ" not in run.log
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("task"))


@pytest.mark.more
def test_private_task_does_not_repeat_an_applied_update(gpus):
    privacy = {"noiseMultiplier": 0.5, "maxGradNorm": 1.0}
    checkpoint = {"everySteps": 4, "async": False, "volume": {"size": "1Gi"}}
    run = gpus.run("task", "nccl-error:0:7 nccl-error:1:7", strategy={"privacy": privacy}, checkpoint=checkpoint)
    assert "restored from step 4" in run.log
