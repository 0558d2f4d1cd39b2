"""Each kind of loop recovers on GPUs with the result of an undisturbed run."""

from __future__ import annotations

import pytest

from support.gpu.jobs import USES_REAL_GPUS, list_restored_snapshots, parse_evaluations, parse_results
from support.harness.local_run import ONE_POD, SCRIPTS, assert_restored, find_condition, parse_digests

pytestmark = pytest.mark.torch
LOCAL_STEPS = {"synchronization": {"method": "diLoCo", "everySteps": 4}, "compression": {"method": "topK"}}


def assert_exact_recovery(run, undisturbed: str, *, repeated_steps: int) -> None:
    assert parse_results(run.log) == parse_results(undisturbed)
    assert parse_evaluations(run.log) == parse_evaluations(undisturbed) != set()
    assert run.status["recovery"]["last"]["source"] == "memory"
    assert_restored(run.job, repeated_steps=repeated_steps)


def test_killed_rank_of_a_task_recovers_exactly(gpus):
    run = gpus.run("task", "kill:1:7", snapshot_steps=3, **ONE_POD)
    assert_exact_recovery(run, gpus.run_undisturbed("task"), repeated_steps=0)
    assert (run.status["attempts"], run.status["recovery"]["last"]["restoredStep"]) == (1, 6)


@pytest.mark.parametrize(
    ("strategy", "layout"),
    [
        ({"compression": {"method": "powerSGD", "rank": 1}}, {"workers": 1, "processesPerWorker": 3}),
        (LOCAL_STEPS, {"workers": 2, "processesPerWorker": 1}),
    ],
    ids=["powerSGD", "diLoCo"],
)
def test_script_with_strategy_recovers_exactly(gpus, strategy, layout):
    options = {"strategy": strategy, **layout}
    run = gpus.run("own_loop", "kill:1:7 kill-rank-zero:0:19", snapshot_steps=3, **options)
    assert_exact_recovery(run, gpus.run_undisturbed("own_loop", **options), repeated_steps=0)
    assert run.status["progress"]["strategy"]["savedBytesPerStep"] > 0


@pytest.mark.parametrize("program", ["own_loop", "task"])
def test_local_steps_with_two_gpus_per_worker(gpus, program):
    run = gpus.run(program, snapshot_steps=5, strategy=LOCAL_STEPS, workers=2, processesPerWorker=2)
    assert run.status["incarnation"] == 1


def test_sharded_loop_restarts_from_memory(gpus):
    options = {"workers": 1, "processesPerWorker": 2}
    run = gpus.run("own_loop", "fsdp kill:1:28", snapshot_steps=5, **options)
    # The outcome of the last step before the fault had not left the device.
    assert_exact_recovery(run, gpus.run_undisturbed("own_loop", "fsdp", **options), repeated_steps=2)
    assert run.status["recovery"]["last"]["lostSteps"] == 3


def test_shrinking_and_growing_keeps_result(gpus):
    options = {"args": ["--dropout=0"], "env": {"TEST_STEPS": "200"}}
    with gpus.start(
        "task", "paced", workers=3, elastic={"minWorkers": 2, "maxWorkers": 3}, snapshot_steps=1, **options
    ) as run:
        run.wait_for_step(2)
        run.wait_for_log("with 3 ranks")
        run.kill_worker(1)
        run.wait_for_log("(?s)with 3 ranks.*with 2 ranks.*with 3 ranks")
        (run.job_dir / "fast").touch()
        assert run.wait()["status"]["state"] == "Succeeded"

    assert run.status["recovery"]["last"]["source"] == "memory"
    results = parse_results(run.log)
    assert results[0] == results[1] == results[2]
    (actual,) = parse_evaluations(run.log)
    (expected,) = parse_evaluations(gpus.run_undisturbed("task", workers=1, **options))
    # The number of ranks changes the order of sums.
    assert float(actual.split()[-1]) == pytest.approx(float(expected.split()[-1]), rel=1e-4)


def test_fault_in_each_phase_keeps_result(gpus):
    """The program also keeps a moving average, which must return to its device."""
    faults = ["kill-rank-zero:0:7", "kill-in-validation:1:15", "freeze:1:39"]
    if not USES_REAL_GPUS:
        faults += ["kill-in-collective:0:23", "kill-in-validation-collective:1:30"]
    recovery = {"budget": {"failures": len(faults)}}
    run = gpus.run("own_loop", " ".join(["average", *faults]), recovery=recovery, snapshot_steps=4, **ONE_POD)
    undisturbed = gpus.run_undisturbed("own_loop", "average")
    assert parse_results(run.log) == parse_results(undisturbed)
    assert parse_evaluations(run.log) == parse_evaluations(undisturbed)
    assert list_restored_snapshots(run.log) == ([4, 12, 36] if USES_REAL_GPUS else [4, 12, 20, 28, 36])
    assert find_condition(run.job, "RecoveryExact")["status"] == "True"
    last = run.status["recovery"]["last"]
    assert (run.status["attempts"], last["class"], last["rank"]) == (len(faults), "Hang", 1)


def test_fsdp_trainer_restarts_from_memory(gpus):
    script = SCRIPTS / "fsdp_faults.py"
    run = gpus.run(script, env={"FAULTS": "1:1:7:rank 2:0:19:pod"}, snapshot_steps=4)
    assert run.digests == parse_digests(gpus.run_undisturbed(script)) != {}
    last = run.status["recovery"]["last"]
    assert (last["method"], last["restoredStep"]) == ("Memory", 16)
    # Each fault loses three steps, and the outcome of the last one had not left the device.
    assert_restored(run.job, repeated_steps=2 + 2)


def test_nan_at_changing_steps_is_healed(gpus):
    """With nondeterministic kernels, a run that is repeated diverges at another step."""
    run = gpus.run("own_loop", "nan:1:12 nan:0:16", snapshot_steps=5)
    recovery = run.status["recovery"]
    assert (recovery["count"], recovery["last"]["class"]) == (2, "NonFinite")
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("own_loop"))
