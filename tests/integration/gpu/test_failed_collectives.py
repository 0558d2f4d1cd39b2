"""After NCCL has failed, the ranks restart from a snapshot that holds none of its undefined results."""

from __future__ import annotations

import signal

import pytest

from support.gpu.jobs import USES_REAL_GPUS, list_restored_snapshots, parse_evaluations, parse_results, simulator_only
from support.harness.local_run import ONE_POD

pytestmark = pytest.mark.torch


@simulator_only
@pytest.mark.parametrize("program", ["own_loop", "task"])
def test_no_snapshot_follows_a_failed_collective(gpus, program):
    """The watchdog releases both ranks long before it ends them, so they reach a sync point with wrong weights."""
    env = {"SIMGPU_WATCHDOG_SECONDS": "3", "SIMGPU_TEARDOWN_SECONDS": "100"}
    run = gpus.run(program, "failed-gradients:0:6 failed-gradients:1:6", env=env, snapshot_steps=1, **ONE_POD)
    assert list_restored_snapshots(run.log) == [6]
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed(program))
    # A task starts another collective before its snapshot, which raises.
    assert ("NCCL communicator was aborted" if program == "task" else "NCCL has reported COMM_ERROR") in run.log


def test_ranks_that_the_watchdog_ends_recover_from_memory(gpus):
    run = gpus.run("own_loop", "deadlock:1:27 short-timeout", snapshot_steps=5, **ONE_POD)
    assert "due to timeout - timeout watchdog detected operation timeout" in run.log
    assert run.status["recovery"]["last"]["class"] in ("Network", "Hang")
    assert list_restored_snapshots(run.log) == [25]
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("own_loop"))


@pytest.mark.parametrize(
    ("program", "faults"),
    [
        ("hf_trainer", {6: "kill-rank-zero:0", 8: "kill-in-validation:1", 12: "link-error:1"}),
        ("lightning_fit", {4: "link-error:1", 6: "kill-rank-zero:0", 12: "kill-in-validation:1"}),
    ],
    ids=["hf_trainer", "lightning_fit"],
)
def test_buffers_and_metrics_are_intact(gpus, program, faults):
    if USES_REAL_GPUS:  # Only the simulator can break a link.
        faults = {step: fault for step, fault in faults.items() if not fault.startswith("link-error")}
    run = gpus.run(program, " ".join(f"{fault}:{step}" for step, fault in faults.items()), snapshot_steps=1)
    expected = gpus.run_undisturbed(program)
    assert parse_results(run.log) == parse_results(expected)
    assert parse_evaluations(run.log) == parse_evaluations(expected)
    assert list_restored_snapshots(run.log) == list(faults)


def test_snapshot_is_stored_if_peer_dies_during_stop(gpus):
    with gpus.start("own_loop", "die-on-sigterm:1:6", snapshot_steps=1) as run:
        run.wait_for_log("waiting for SIGTERM")
        run.process.send_signal(signal.SIGINT)
        run.process.wait(120)
    assert "snapshot of step 6 are stored" in run.log
    with gpus.start("own_loop", snapshot_steps=1) as rerun:
        rerun.wait()
    assert "restored from step 6," in rerun.log
    assert parse_results(rerun.log) == parse_results(gpus.run_undisturbed("own_loop"))
