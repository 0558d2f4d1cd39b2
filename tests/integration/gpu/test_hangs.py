"""A hang ends in a restart from memory, and a slow start of NCCL is no hang."""

from __future__ import annotations

import re

import pytest

from disttrain_contract.time_limits import TIME_SCALE_VARIABLE
from disttrain_runtime.agent.watchdog.detection import BUSY_SECONDS
from support.gpu.jobs import list_restored_snapshots, parse_results, simulator_only
from support.harness.local_run import ONE_POD

pytestmark = pytest.mark.torch


def assert_recovered_from_memory(gpus, program, run, failure_class, count=1):
    recovery = run.status["recovery"]
    last = recovery["last"]
    assert (recovery["count"], last["class"], last["rank"]) == (count, failure_class, 1)
    assert (last["source"], last["lostSteps"], last.get("fallback")) == ("memory", 0, None)
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed(program))


def test_deadlock_recovers_from_memory(gpus):
    run = gpus.run("task", "deadlock:1:7", recovery={"hangTimeoutSeconds": 5}, snapshot_steps=3, **ONE_POD)
    assert run.status["recovery"]["last"]["class"] == "Hang"
    assert list_restored_snapshots(run.log) == [6]
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("task"))


def test_rank_with_stuck_device_is_replaced(gpus):
    run = gpus.run(
        "own_loop",
        "stuck-device",
        env={"TORCH_FR_BUFFER_SIZE": "2000"},
        recovery={"hangTimeoutSeconds": 5},
        snapshot_steps=1,
    )
    assert_recovered_from_memory(gpus, "own_loop", run, "Hang")
    cause = "the other ranks wait for rank 1 in "
    assert cause in run.status["recovery"]["last"]["cause"]
    assert any(cause in event["message"] for event in run.events)


def test_short_pauses_are_no_hang(gpus):
    """The other rank of the same pod waits in a collective meanwhile, with the default limits."""
    run = gpus.run("task", "late-loader:1:3 late-backward:0:5", snapshot_steps=1, **ONE_POD)
    assert run.status["incarnation"] == 1
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("task"))


def test_spinning_peer_does_not_delay_the_restart(gpus):
    """By default, a rank that seems to compute would get ten minutes. A simulated one also holds the GIL."""
    scale = 1 / 8
    env = {"TORCH_FR_BUFFER_SIZE": "2000", "SIMGPU_HOLD_GIL": "1", TIME_SCALE_VARIABLE: str(scale)}
    run = gpus.run("own_loop", "asleep", env=env, snapshot_steps=1)
    assert_recovered_from_memory(gpus, "own_loop", run, "Hang")
    cause = run.status["recovery"]["last"]["cause"]
    assert int(re.search(r"for (\d+) s", cause)[1]) < scale * BUSY_SECONDS, "the limit for a busy rank was applied"


def test_timeout_of_script_ends_wait_for_stuck_device(gpus):
    """The job has not opted in to hang recovery."""
    run = gpus.run("hf_trainer", "stuck-device short-timeout", snapshot_steps=1)
    assert run.status["recovery"]["count"] == 1
    assert list_restored_snapshots(run.log) == [8]
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("hf_trainer"))


@simulator_only
def test_slow_connect_is_no_hang(gpus):
    run = gpus.run("task", "kill", env={"SIMGPU_CONNECT_SECONDS": "35"}, snapshot_steps=1)
    assert_recovered_from_memory(gpus, "task", run, "Signal")


@simulator_only
def test_peer_dies_while_connecting(gpus):
    with gpus.start("own_loop", "block-connect:0:2 kill", snapshot_steps=1) as run:
        run.wait_for_log("connecting forever")
        run.kill_rank(1)
        run.wait()
    assert_recovered_from_memory(gpus, "own_loop", run, "Signal", count=2)
