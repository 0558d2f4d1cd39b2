"""The workers of a local run and of `verify` share a GPU if the machine has too few."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from support.gpu.jobs import PROGRAMS, build_gpu_environment, parse_results
from support.harness.local_run import CLI, LocalRun, build_environment

pytestmark = pytest.mark.torch

PRINT_PLACE = "import os; print('PLACE', os.environ['CUDA_VISIBLE_DEVICES'], os.environ.get('NCCL_HOSTID'))"


@pytest.mark.parametrize("is_selected", [False, True])
def test_ranks_on_one_gpu_are_different_hosts_for_nccl(tmp_path, is_selected):
    """NCCL refuses two ranks that have the same GPU and the same host."""
    env = build_gpu_environment(2 if is_selected else 1)
    gpu = env["CUDA_VISIBLE_DEVICES"].split(",")[-1]
    options = ["--env", f"CUDA_VISIBLE_DEVICES={gpu}"] * is_selected
    cli = ["--workers", "3", *options, "--", "python", "-c", PRINT_PLACE]
    with LocalRun(tmp_path, env=env, cli=cli, snapshot_steps=None) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    gpus, hosts = zip(*re.findall(r"\] PLACE (\S+) (\S+)", run.log), strict=True)
    assert gpus == (gpu,) * 3 and len(set(hosts)) == 3
    assert "3 workers share 1 GPU" in run.log


def test_lost_worker_recovers_on_a_shared_gpu(gpus):
    run = gpus.run("own_loop", "ecc:1:7", snapshot_steps=3, devices=1)
    assert (run.status["recovery"]["last"]["source"], run.status["recovery"]["last"]["restoredStep"]) == ("memory", 6)
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("own_loop"))


def test_verify_on_a_shared_gpu(tmp_path):
    options = ["--local", "--workers", "2", "--steps", "12", "--resume-loops", "--fault", "kill-rank", "-o", "json"]
    command = [*CLI, "verify", *options, "--", "python", PROGRAMS / "own_loop.py"]
    env = build_environment(build_gpu_environment(1))
    done = subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["verdict"].lower() == "identical"
