"""Only the rank that hangs is replaced, however slowly NCCL aborts and connects."""

from __future__ import annotations

import pytest

from disttrain_runtime.agent.state_machine import LEAVE_SECONDS
from tests.support.gpu.jobs import parse_results, simulator_only

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300)]


def assert_recovered_from_survivor(gpus, program, run, failure_class, count=1):
    recovery = run.status["recovery"]
    last = recovery["last"]
    assert (recovery["count"], last["class"], last["rank"]) == (count, failure_class, 1)
    assert (last["source"], last["lostSteps"], last.get("fallback")) == ("survivor", 0, None)
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed(program))


@pytest.mark.more
@pytest.mark.parametrize("abort_seconds", ["3", "0"])
def test_frozen_rank_is_replaced(gpus, abort_seconds):
    run = gpus.run("task", "freeze", env={"SIMGPU_ABORT_SECONDS": abort_seconds})
    assert_recovered_from_survivor(gpus, "task", run, "Hang")


@pytest.mark.more
@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("program", ["own_loop", "hf_trainer"])
def test_rank_with_stuck_device_is_replaced(gpus, program, is_recorded):
    """Without a record, the ranks look alike, as they do if all have enqueued the collective."""
    env = {"SIMGPU_ABORT_SECONDS": "3", "TORCH_FR_BUFFER_SIZE": "2000" if is_recorded else "0"}
    run = gpus.run(program, "stuck-device", env=env, recovery={"hangTimeoutSeconds": 5})
    assert_recovered_from_survivor(gpus, program, run, "Hang")
    cause = "the other ranks wait for rank 1 in " if is_recorded else "although its group was aborted"
    assert cause in run.status["recovery"]["last"]["cause"]
    assert any(cause in event["message"] for event in run.events)


@pytest.mark.more
@pytest.mark.timeout(500)
def test_timeout_of_script_ends_wait_for_stuck_device(gpus):
    """The job has not opted in to hang recovery, and torch's own error handling is off.

    The stuck rank looks like a survivor in a long step, so its agent kills it only after `LEAVE_SECONDS`.
    """
    run = gpus.run("hf_trainer", "stuck-device short-timeout", timeout=LEAVE_SECONDS + 200)
    assert run.status["recovery"]["count"] == 1
    assert run.status["recovery"]["last"]["lostSteps"] == 0
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("hf_trainer"))


@simulator_only
@pytest.mark.more
@pytest.mark.parametrize("program", ["own_loop", "task", "hf_trainer", "lightning_fit"])
def test_slow_connect_is_no_hang(gpus, program):
    run = gpus.run(program, "kill", env={"SIMGPU_CONNECT_SECONDS": "35"}, timeout=240)
    assert_recovered_from_survivor(gpus, program, run, "Signal")


@simulator_only
@pytest.mark.more
@pytest.mark.parametrize("program", ["own_loop", "hf_trainer"])
def test_peer_dies_while_connecting(gpus, program):
    with gpus.start(program, "block-connect:0:2 kill") as run:
        run.wait_for_log("connecting forever")
        run.kill_rank(1)
        run.wait()
    assert_recovered_from_survivor(gpus, program, run, "Signal", count=2)
