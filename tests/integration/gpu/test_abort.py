"""A failed NCCL group is aborted, and neither its results nor the abort reach the program."""

from __future__ import annotations

import re
import signal

import pytest

from tests.support.gpu.jobs import parse_evaluations, parse_results, simulator_only
from tests.support.harness.local_run import ONE_POD

pytestmark = pytest.mark.torch
PROGRAMS = ["own_loop", "hf_trainer", "lightning_fit"]


def list_kept_steps(log: str) -> list[int]:
    return [int(step) for step in re.findall(r"resuming at step (\d+) with the state of a surviving rank", log)]


def test_no_collective_returns_aborted_result(gpus):
    run = gpus.run("collectives", recovery={"budget": {"failures": 10}}, **ONE_POD)
    assert list_kept_steps(run.log) == [3, 6, 9, 12, 15, 18]
    assert set(re.findall(r"SEEN (\S+)", run.log)) == {"1.0"}
    assert [result.partition(" ")[2] for result in parse_results(run.log).values()] == ["{1.0}"] * 2


@pytest.mark.more
@simulator_only
@pytest.mark.parametrize("program", PROGRAMS)
def test_survivor_keeps_buffers_metrics_and_connections(gpus, program):
    link_error = {"hf_trainer": "link-error:1:12", "lightning_fit": "link-error:1:4"}.get(program, "link-error")
    run = gpus.run(program, f"tracker kill-rank-zero kill-in-validation {link_error}")
    expected = gpus.run_undisturbed(program)
    assert len(list_kept_steps(run.log)) == 3
    assert "NCCL has reported COMM_ERROR" in run.log
    assert parse_results(run.log) == parse_results(expected)
    assert parse_evaluations(run.log) == parse_evaluations(expected)


@pytest.mark.more
@simulator_only
def test_task_recovers_from_link_error(gpus):
    run = gpus.run("task", "kill-rank-zero:0:2 link-error")
    assert len(list_kept_steps(run.log)) == 2
    assert "NCCL has reported COMM_ERROR" in run.log
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("task"))


@pytest.mark.more
@pytest.mark.parametrize("program", [*PROGRAMS, "task"])
def test_survivor_saves_if_peer_dies_during_stop(gpus, program):
    with gpus.start(program, "die-on-sigterm:1:6") as run:
        run.wait_for_log("waiting for SIGTERM")
        run.process.send_signal(signal.SIGINT)
        run.process.wait(120)
    assert list((run.job_dir / "checkpoints").rglob("step-00000006"))
