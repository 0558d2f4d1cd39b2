"""A restore puts the state back on the GPUs and into the memory where it was."""

from __future__ import annotations

import pytest

from support.gpu.jobs import PROGRAMS, USES_REAL_GPUS, build_gpu_environment, list_restored_snapshots, parse_results
from support.harness.local_run import WORKER_PYTHON, build_environment, find_condition
from support.harness.warm_python import run_python

pytestmark = pytest.mark.torch

ONE_RANK = {"workers": 1, "processesPerWorker": 1, "devices": 2, "recovery": {"resumeLoops": True}}


def test_state_of_one_process(tmp_path):
    checks = [
        "optimizer_returns_to_each_gpu",
        "values_return_to_each_gpu",
        "optimizer_keeps_its_addresses",
        "each_generator_is_restored",
        "save_leaves_cudnn_dropout_alone",
    ]
    if not USES_REAL_GPUS:
        checks += ["other_streams_are_awaited", "posted_receive_does_not_block"]
    env = build_environment(build_gpu_environment(2))
    run_python([WORKER_PYTHON, PROGRAMS / "restored_devices.py", *checks], env=env, cwd=tmp_path)


@pytest.mark.parametrize("layout", ["split", "second"])
def test_rank_on_other_gpus_recovers_exactly(gpus, layout):
    run = gpus.run("two_gpus", f"{layout} kill:0:28", snapshot_steps=5, **ONE_RANK)
    assert list_restored_snapshots(run.log) == [25]
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("two_gpus", layout, **ONE_RANK))


def test_dropout_of_cudnn_does_not_send_a_job_back(gpus):
    run = gpus.run("two_gpus", "rnn kill:0:29", snapshot_steps=5, **ONE_RANK)
    assert set(list_restored_snapshots(run.log)) == {25}
    assert run.status["recovery"]["last"]["restoredStep"] == 25
    assert "cuDNN's dropout" in find_condition(run.job, "RecoveryExact")["message"]
