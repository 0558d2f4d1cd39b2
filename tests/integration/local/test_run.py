"""Tests `disttrain run --local` with real agents. The commands are shell scripts, so that no torch is imported."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import yaml
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from disttrain.local.directory import read_job, read_pods
from disttrain.local.kubelet import get_pod_pid
from disttrain_contract.names import STREAM_PATH
from support.harness.local_run import CLI, WAIT_SECONDS, LocalRun, build_environment, find_condition

pytestmark = pytest.mark.cold_start

DAEMON = "setsid sleep 600 & "
"""Starts a process that neither a signal to the process group nor a parent-death signal reaches."""
WAIT = 'echo "up $RANK $TORCHELASTIC_RESTART_COUNT $MASTER_PORT"; until [ -e done ]; do sleep 0.05; done'


def wait_for_ranks(run: LocalRun, restarts: int = 0, ranks: int = 2) -> None:
    for rank in range(ranks):
        run.wait_for_log(f"up {rank} {restarts} ")
    run.wait_until(lambda: run.status.get("state") == "Running")


def list_alive(processes: list[psutil.Process]) -> list[psutil.Process]:
    _, alive = psutil.wait_procs(processes, timeout=20)
    return [process for process in alive if process.status() != psutil.STATUS_ZOMBIE]


def run_cli(*arguments: str, cwd: Path, **env: str) -> subprocess.CompletedProcess[str]:
    command = [*CLI, "run", "--local", *arguments]
    return subprocess.run(
        command, env=build_environment(env), cwd=cwd, capture_output=True, text=True, timeout=WAIT_SECONDS
    )


def test_killed_agent_is_replaced(tmp_path: Path) -> None:
    with LocalRun(tmp_path, cli=["--workers", "2", "--", "bash", "-c", DAEMON + WAIT], snapshot_steps=None) as run:
        wait_for_ranks(run)
        staying, lost = run.find_agent(0), psutil.Process(run.find_agent(1)).children(recursive=True)
        run.kill_worker(1)
        wait_for_ranks(run, restarts=1)
        assert list_alive(lost) == []
        assert run.find_agent(0) == staying
        processes = run.list_processes()
        (tmp_path / "done").touch()
        job = run.wait()
    assert (run.exit_code, job["status"]["state"]) == (0, "Succeeded")
    assert (job["status"]["recovery"]["count"], job["status"]["recovery"]["last"]["pod"]) == (1, "job-1")
    assert "PodLost" in [event["reason"] for event in run.events]
    assert job == read_job(run.job_dir)
    assert "up 1 1" in (run.job_dir / "logs/start-0002/rank-1.log").read_text()
    assert list_alive(processes) == []


def test_defaults_and_user_environment(tmp_path: Path) -> None:
    script = 'echo "$RANK/$WORLD_SIZE $HOME $PWD $A $0"'
    options = ("--workers", "2", "--processes-per-worker", "2", "--env", "A=b")
    result = run_cli(*options, "bash", "-c", script, "$(DISTTRAIN_JOB_DIR)", cwd=tmp_path, HOME="/home/me")
    assert result.returncode == 0, result.stderr
    (directory,) = (tmp_path / "disttrain-runs").glob("job-*")
    assert f"[rank 3] 3/4 /home/me {tmp_path} b {directory}\n" in result.stdout
    assert "job Succeeded" in result.stderr
    assert not re.search("(?i)error|warn|not connected|failed|refused", result.stdout + result.stderr)


def test_failed_job_exits_with_1(tmp_path: Path) -> None:
    rules = [{"onExitCodes": [5], "action": "Fail"}]
    with LocalRun(tmp_path, ["bash", "-c", "exit 5"], recovery={"rules": rules}, snapshot_steps=1) as run:
        job = run.wait()
    assert (run.exit_code, job["status"]["recovery"]["last"]["exitCode"]) == (1, 5)
    assert "job Failed" in run.log


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_signal_lets_the_ranks_save(tmp_path: Path, number: int, code: int) -> None:
    script = f"trap 'sleep 0.5; touch saved-$RANK; exit' TERM; {WAIT}"
    with LocalRun(tmp_path, ["bash", "-c", script], workers=2, snapshot_steps=1) as run:
        wait_for_ranks(run)
        run.process.send_signal(number)
        job = run.wait()
    assert (run.exit_code, find_condition(job, "Suspended")["status"]) == (code, "True")
    assert sorted(path.name for path in tmp_path.glob("saved-*")) == ["saved-0", "saved-1"]
    assert f"to continue: disttrain run --local --output-dir {run.job_dir} " in run.log


def test_second_interrupt_kills(tmp_path: Path) -> None:
    template = {"terminationGracePeriodSeconds": 3600}
    with LocalRun(
        tmp_path,
        ["bash", "-c", f"trap '' TERM; {DAEMON}{WAIT}"],
        workers=2,
        template={"spec": template},
        snapshot_steps=1,
    ) as run:
        wait_for_ranks(run)
        processes = run.list_processes()
        run.process.send_signal(signal.SIGINT)
        run.wait_for_log("press Ctrl-C again")
        run.process.send_signal(signal.SIGINT)
        run.wait()
    assert run.exit_code == 130
    assert list_alive(processes) == []


def test_killed_shim_and_cli_leave_no_process(tmp_path: Path) -> None:
    with LocalRun(tmp_path, ["bash", "-c", DAEMON + WAIT], workers=2, snapshot_steps=1) as run:
        wait_for_ranks(run)
        shim = psutil.Process(get_pod_pid(read_pods(run.job_dir)[0]))
        lost = shim.children(recursive=True)
        shim.kill()
        wait_for_ranks(run, restarts=1)
        assert list_alive(lost) == []
        run.kill_worker(1, number=signal.SIGTERM)
        wait_for_ranks(run, restarts=2)
        assert run.status["recovery"]["last"]["cause"] == "pod job-1 was deleted"
        processes = run.list_processes()
        run.process.kill()
        assert list_alive(processes) == []


def test_concurrent_runs_are_separate(tmp_path: Path) -> None:
    async def connect_without_token(port: int) -> None:
        await connect(
            f"ws://127.0.0.1:{port}{STREAM_PATH}", additional_headers={"Authorization": "Bearer x"}, proxy=None
        )

    command = ["bash", "-c", WAIT]
    with (
        LocalRun(tmp_path / "a", command, snapshot_steps=1) as first,
        LocalRun(tmp_path / "b", command, snapshot_steps=1) as second,
    ):
        ports = {run.wait_for_log(r"up 0 0 (\d+)")[1] for run in (first, second)}
        assert len(ports) == 2
        third = run_cli("--output-dir", str(first.job_dir), "true", cwd=tmp_path)
        assert third.returncode == 2
        assert f"another run (process {first.process.pid}) is using" in third.stderr
        assert first.status["state"] == "Running"
        (server,) = [c for c in psutil.Process(first.process.pid).net_connections() if c.status == "LISTEN"]
        assert server.laddr.ip == "127.0.0.1"
        with pytest.raises(InvalidStatus, match="401"):
            asyncio.run(connect_without_token(server.laddr.port))


def test_job_file_with_config_map(tmp_path: Path) -> None:
    files = {"kind": "ConfigMap", "metadata": {"name": "code"}, "data": {"run.sh": "cat /job/text", "text": "hello\n"}}
    volumes = [{"name": "code", "configMap": {"name": "code"}}]
    spec = {
        "image": "pytorch/pytorch",
        "command": ["bash", "/job/run.sh"],
        "volumes": volumes,
        "volumeMounts": [{"name": "code", "mountPath": "/job"}],
    }
    job = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": {"name": "cat"}, "spec": spec}
    (tmp_path / "job.yaml").write_text(yaml.safe_dump_all([files, job]))
    result = run_cli("-f", "job.yaml", "-o", "json", cwd=tmp_path)
    assert json.loads(result.stdout)["status"]["state"] == "Succeeded", result.stderr
    assert "[rank 0] hello\n" in result.stderr
    assert "ignores spec.image" in result.stderr
    assert not list(tmp_path.rglob("run.sh"))


@pytest.mark.torch
@pytest.mark.parametrize("has_torch", [True, False])
def test_python_on_the_path_is_used_if_it_has_torch(tmp_path: Path, has_torch: bool) -> None:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    if has_torch:
        (site,) = (tmp_path / "venv/lib").glob("*/site-packages")
        (site / "torch.pth").write_text("\n".join(path for path in sys.path if path.endswith("site-packages")))
    (tmp_path / "train.py").write_text("import sys, torch; print('prefix', sys.prefix)")
    result = run_cli("python", "train.py", cwd=tmp_path, PATH=f"{tmp_path}/venv/bin{os.pathsep}{os.defpath}")
    assert f"prefix {tmp_path / 'venv' if has_torch else sys.prefix}\n" in result.stdout, result.stdout + result.stderr
    assert "imported the program's libraries" in result.stdout
    assert ("has no torch" in result.stderr) != has_torch
