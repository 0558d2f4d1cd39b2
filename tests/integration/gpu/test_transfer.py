"""State travels once per pod, between the pods' memory, and returns to its device."""

from __future__ import annotations

import re

import pytest

from support.gpu.jobs import parse_results

pytestmark = pytest.mark.torch


def test_custom_state_of_checkpoint_returns_to_its_device(gpus):
    spec = {"checkpoint": {"everySteps": 5}, "recovery": {"fromMemory": False}}
    run = gpus.run("own_loop", "average kill:1:27", snapshot_steps=1, **spec)
    assert run.status["recovery"]["last"]["source"] == "volume"
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("own_loop", "average"))


def test_replaced_pod_receives_one_copy(gpus):
    """After a restart from memory, all ranks of a pod read the same copy."""
    run = gpus.run("task", "transfers ecc:3:6", processesPerWorker=2, snapshot_steps=1)
    parts = re.findall(r"FETCHED part (\S+) to [23] from [01]", run.log)
    assert len(set(parts)) == run.log.count("FETCHED") > 2
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("task", processesPerWorker=2))


def test_destination_dies_during_transfer(gpus):
    run = gpus.run("lightning_fit", "transfers kill-in-transfer:1:6", snapshot_steps=1)
    assert not (run.job_dir / "kill-destination").exists()
    assert run.status["recovery"]["last"]["restoredStep"] == 6
    assert "Hang" not in run.log
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("lightning_fit"))


def test_partly_received_state_is_discarded(gpus):
    run = gpus.run("own_loop", "transfers kill-in-transfer:0:3:source", snapshot_steps=1)
    assert not (run.job_dir / "kill-source").exists()
    assert run.status["recovery"]["last"]["restoredStep"] == 3, "the source's pod had it"
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("own_loop"))
