"""An elastic script that loses a worker ends with the result of a job of fixed size."""

import signal

import pytest

from support.harness.local_run import OUT, SCRIPTS, LocalRun
from support.harness.script_job import run_plain
from support.scenarios.resizes import measure_weight_error

pytestmark = [pytest.mark.torch, pytest.mark.more]


@pytest.mark.parametrize(
    ("framework", "options", "evidence"),
    [
        ("trainer", "--loss own --derived-length", "the global batch stays at 8 samples, with a world size of 1"),
        ("lightning", "--loss constant --epochs 2", "the job waits for all of its workers, because the loss"),
    ],
)
def test_lost_worker_does_not_change_the_result(tmp_path, framework, options, evidence):
    command = ["python", SCRIPTS / "resized_training.py", framework, "--output-dir", OUT, *options.split()]
    spec = {"workers": 2, "elastic": {"minWorkers": 1, "maxWorkers": 2}, "env": {"STEP_SECONDS": "0.3"}}
    with LocalRun(tmp_path, command, snapshot_steps=None, **spec) as run:
        run.wait_for_log("record step 5 ")
        run.kill_worker(1, number=signal.SIGTERM)
        run.wait()
    assert run.status["state"] == "Succeeded" and evidence in run.log
    plain = run_plain(tmp_path, command, framework=framework)
    assert measure_weight_error(run.job_dir / "out", plain.job_dir / "out") < 1e-4
