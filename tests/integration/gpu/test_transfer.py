"""State travels once per pod, between the pods' memory, and returns to its device."""

from __future__ import annotations

import re

import pytest

from tests.support.gpu.jobs import parse_results

pytestmark = pytest.mark.torch


@pytest.mark.more
def test_custom_state_returns_to_its_device(gpus):
    """It is loaded from a survivor, and then from a checkpoint."""
    run = gpus.run(
        "own_loop",
        "average kill:1:7 kill:0:27 kill:1:27",
        checkpoint={"everySteps": 5, "volume": {"size": "1Gi"}},
    )
    assert run.status["recovery"]["last"]["source"] == "volume"
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("own_loop", "average"))


@pytest.mark.more
@pytest.mark.parametrize("program", ["task", "hf_trainer"])
def test_replaced_pod_receives_one_copy(gpus, program):
    """After a restart from memory, all ranks of a pod read the same copy."""
    run = gpus.run(program, "transfers ecc:3:6", processesPerWorker=2)
    pairs = set(re.findall(r"CHUNK destination (\d) peer (\d) on cpu", run.log))
    assert re.fullmatch("2:[01]", " ".join(sorted(map(":".join, pairs))))
    assert "UNMONITORED" not in run.log, "the death of the peer would not abort the transfer"
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed(program, processesPerWorker=2))


@pytest.mark.more
@pytest.mark.parametrize("program", ["own_loop", "task", "hf_trainer", "lightning_fit"])
def test_destination_dies_during_transfer(gpus, program):
    run = gpus.run(program, "transfers kill-in-transfer:1:6")
    assert not (run.job_dir / "kill-destination").exists()
    assert run.status["recovery"]["last"]["restoredStep"] == 6
    assert "Hang" not in run.log
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed(program))


@pytest.mark.more
@pytest.mark.parametrize("program", ["own_loop", "task", "hf_trainer"])
def test_partly_received_state_is_discarded(gpus, program):
    run = gpus.run(program, "transfers kill-in-transfer:0:3:source")
    assert not (run.job_dir / "kill-source").exists()
    assert run.status["recovery"]["last"]["restoredStep"] == 3, "the source's pod had it"
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed(program))
