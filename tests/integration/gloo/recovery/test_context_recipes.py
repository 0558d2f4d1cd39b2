"""The recipes of the `TrainingContext` guide with faults, compared with an undisturbed run under plain torchrun."""

from __future__ import annotations

import re
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from tests.support.harness.local_run import ROOT, LocalRun, build_environment, parse_digests

pytestmark = [pytest.mark.torch, pytest.mark.timeout(400)]

SCRIPT = str(ROOT / "tests/support/tasks/context_recipes.py")
TORCHRUN = ("-m", "torch.distributed.run", "--standalone")


def run_without_agent(
    folder: Path, *args: str, ranks: int | None, faults: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run the script under torchrun, or under plain Python if `ranks` is None."""
    launcher = [*TORCHRUN, f"--nproc-per-node={ranks}"] if ranks else []
    return subprocess.run(
        [sys.executable, *launcher, SCRIPT, *args, f"--folder={folder}"],
        env=build_environment({"FAULTS": faults}), capture_output=True, text=True, timeout=200, check=False,
    )  # fmt: skip


@cache
def train_undisturbed(*args: str, ranks: int | None) -> dict[int, str]:
    with TemporaryDirectory() as folder:
        result = run_without_agent(Path(folder), *args, ranks=ranks)
    digests = parse_digests(result.stdout)
    assert result.returncode == 0 and len(digests) == (ranks or 1), result.stdout + result.stderr
    assert len(set(digests.values())) == 1
    return digests


def run_job(folder: Path, *args: str, faults: str, launcher: tuple[str, ...] = (), **spec: Any) -> tuple[Any, LocalRun]:
    command = [*(launcher or ["python"]), SCRIPT, *args, f"--folder={folder}"]
    with LocalRun(folder, command, env={"FAULTS": faults}, **spec) as run:
        for fault, rank in re.findall(r"(WAIT:(\d+)\S+)", faults):
            run.wait_for_log(f"fault: {fault}")
            run.kill_worker(int(rank) // spec.get("processesPerWorker", 1))
        status = run.wait()["status"]
    assert status["state"] == "Succeeded", status
    return status, run


def parse_starts(output: str, rank: int) -> tuple[list[int], int]:
    """Return the step of each call of the train function on one rank, and the number of processes that made them."""
    starts = re.findall(rf"train: rank {rank} pid (\d+) step (\d+)", output)
    return [int(step) for _, step in starts], len({pid for pid, _ in starts})


@pytest.mark.more
@pytest.mark.parametrize(
    ("args", "ranks", "faults", "restarts"),
    [
        (["stream"], 2, "SIGKILL:0:updated:11", [12]),
        (["stream", "--loader-workers=2"], 3, "SIGKILL:1:backward:3 SIGKILL:0:backward:6", [3, 6]),
        (["ddp"], 3, "SIGKILL:1:backward:3 SIGKILL:0:updated:7", [3, 8]),
        (["gan"], 3, "SIGKILL:1:backward:7", [7]),
        # Each microbatch is a step, and the updates follow steps 4, 6, 10 and 12.
        (["accelerate"], 3, "SIGKILL:1:backward:5 SIGKILL:0:backward:9", [4, 6]),
    ],
    ids=["stream", "stream-workers", "ddp-ema", "gan", "accelerate"],
)
def test_survivors_lose_no_step(tmp_path: Path, args: list[str], ranks: int, faults: str, restarts: list[int]) -> None:
    status, run = run_job(tmp_path, *args, faults=faults, workers=ranks)
    steps, processes = parse_starts(run.log, ranks - 1)
    assert processes == 1 and steps[0] == 0
    # A rank that is killed right after its update may not have delivered its gradients to every peer.
    assert all(step in (goal, goal - ("updated" in faults)) for step, goal in zip(steps[1:], restarts, strict=True))
    assert status["recovery"]["last"]["source"] == "survivor"
    assert status["instrumentation"]["integration"] == "TrainingContext"
    assert run.digests == train_undisturbed(*args, ranks=ranks)


@pytest.mark.more
def test_job_behind_torchrun_recovers_in_process(tmp_path: Path) -> None:
    launcher = ("bash", "-c", 'torchrun --standalone --nproc-per-node=3 "$@"', "bash")
    _, run = run_job(tmp_path, "gan", faults="SIGKILL:1:backward:7", launcher=launcher, workers=1, processesPerWorker=3)
    assert parse_starts(run.log, 2) == ([0, 7], 1)
    assert run.digests == train_undisturbed("gan", ranks=3)


@pytest.mark.more
def test_lost_pod_of_sharded_model_restarts_from_buddy(tmp_path: Path) -> None:
    args = ("fsdp", "--stateful")
    spec = {"recovery": {"buddyEverySteps": 4}, "checkpoint": {"async": False}}  # A write would delay the next copy.
    status, run = run_job(tmp_path, *args, faults="WAIT:0:backward:14", workers=2, **spec)
    last = status["recovery"]["last"]
    assert (last["method"], last["source"], last["lostSteps"]) == ("Memory", "buddy", 2)
    assert parse_starts(run.log, 1) == ([0, 12], 2)
    assert run.digests == train_undisturbed(*args, ranks=2)
    assert run.condition("RecoveryExact")["status"] == "True", run.condition("RecoveryExact")


@pytest.mark.more
def test_hybrid_sharding_loses_no_step(tmp_path: Path) -> None:
    args = ("fsdp", "--stateful", "--replicas=2")
    faults = "SIGKILL:3:updated:2 SIGKILL:2:backward:5 WAIT:0:backward:8"  # The second epoch starts after step 5.
    status, run = run_job(tmp_path, *args, faults=faults, workers=2, processesPerWorker=2)
    last = status["recovery"]["last"]
    assert (last["method"], last["source"], last["lostSteps"]) == ("Memory", "survivor", 0)
    assert parse_starts(run.log, 3) == ([0, 3, 5, 8], 4)
    assert run.digests == train_undisturbed(*args, ranks=4)
    assert run.condition("RecoveryExact")["status"] == "True", run.condition("RecoveryExact")


@pytest.mark.more
def test_damaged_shard_copy_falls_back_to_checkpoint(tmp_path: Path) -> None:
    args = ("fsdp", "--stateful")
    spec = {"recovery": {"buddyEverySteps": 2}, "checkpoint": {"everySteps": 4, "async": False}}
    status, run = run_job(tmp_path, *args, faults="DAMAGE:1:backward:7", workers=1, processesPerWorker=2, **spec)
    last = status["recovery"]["last"]
    assert (last["method"], last["source"], last["lostSteps"]) == ("Checkpoint", "volume", 3)
    assert "optimizer.state.0.exp_avg differ" in last["fallback"]
    assert run.digests == train_undisturbed(*args, ranks=2)


@pytest.mark.more
@pytest.mark.parametrize(
    ("args", "reason"), [(["fsdp"], "buddyEverySteps is 0"), (["ddp", "--subgroup"], "further process groups")]
)
def test_all_ranks_restart_from_checkpoint(tmp_path: Path, args: list[str], reason: str) -> None:
    spec = {"recovery": {"buddyEverySteps": 0}, "checkpoint": {"everySteps": 4, "async": False}}
    status, run = run_job(tmp_path, *args, faults="SIGKILL:1:backward:9", workers=3, **spec)
    mode, step = ("Checkpoint", 8) if args == ["fsdp"] else ("SurvivorCheckpoint", 9)
    assert parse_starts(run.log, 2) == ([0, step], 2)
    assert status["instrumentation"]["recovery"] == mode and reason in status["instrumentation"]["message"]
    assert run.digests == train_undisturbed(args[0], ranks=3)


@pytest.mark.more
def test_sharded_checkpoint_is_restored_with_fewer_ranks(tmp_path: Path) -> None:
    trained = parse_digests(run_without_agent(tmp_path, "fsdp", ranks=3).stdout)
    assert (tmp_path / "checkpoints/checkpoints/step-00000012/model.safetensors").exists()
    restored = run_without_agent(tmp_path, "fsdp", ranks=2)
    assert parse_starts(restored.stdout, 0) == ([12], 1), restored.stderr
    assert parse_digests(restored.stdout) == {0: trained[0], 1: trained[0]}


@pytest.mark.more
@pytest.mark.parametrize(("recipe", "ranks"), [("stream", 2), ("stream", None), ("accelerate", None), ("fsdp", None)])
def test_script_resumes_without_operator(tmp_path: Path, recipe: str, ranks: int | None) -> None:
    stopped = run_without_agent(tmp_path, recipe, ranks=ranks, faults="SIGTERM:0:backward:2")
    assert stopped.returncode != 0 and "stopped at step" in stopped.stdout, stopped.stdout + stopped.stderr
    if ranks is not None:
        resized = run_without_agent(tmp_path, recipe, ranks=None)
        assert "Use the previous number of ranks" in resized.stderr
    resumed = run_without_agent(tmp_path, recipe, ranks=ranks)
    assert parse_starts(resumed.stdout, 0)[0][0] > 2, resumed.stderr
    assert parse_digests(resumed.stdout) == train_undisturbed(recipe, ranks=ranks)


@pytest.mark.more
def test_second_program_of_a_rank_does_not_resume_from_the_first(tmp_path: Path) -> None:
    line = f"python {SCRIPT} gan --folder=a && python {SCRIPT} gan --folder=b"
    with LocalRun(tmp_path, ["bash", "-c", line], workers=1, launch="PerRank") as run:
        status = run.wait()["status"]
    assert status["state"] == "Failed" and "another TrainingContext has already run" in run.log
