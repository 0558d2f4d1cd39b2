"""Tests launch lines with the real planner and several agents: each forms one group, or the job fails once."""

from __future__ import annotations

import os
import re
import shlex
import signal
from pathlib import Path
from typing import Any

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, find_condition, reference_digests, with_fault

MANIFESTS = SCRIPTS.parent / "manifests"
COUNT = """
import sys, torch, torch.distributed as dist
def count(label):
    members = torch.ones(1)
    dist.all_reduce(members)
    print(f"RESULT {label} {dist.get_rank()} of {int(members)}", flush=True)
if __name__ == "__main__":
    dist.init_process_group("gloo")
    count(" ".join(sys.argv[1:]))
    dist.destroy_process_group()
"""
STEP = "torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=1).step()"
SPAWN = """
import os, torch.distributed as dist, torch.multiprocessing as mp
from count import count
def work(local_rank):
    {join}
    count("spawned")
if __name__ == "__main__":
    mp.start_processes(work, nprocs=2, start_method="fork")
"""
OWN_GROUP = 'dist.init_process_group("gloo", f"file://{os.getcwd()}/{os.getppid()}", rank=local_rank, world_size=2)'


def shell(text: str) -> list[str]:
    return ["bash", "-c", text]


def run_to_end(folder: Path, command: list[str], script: str = "", **spec: Any) -> tuple[dict[str, Any], str]:
    """Run a job of two workers in a folder with count.py and train.py, and return its status and its log."""
    (folder / "count.py").write_text(COUNT)
    (folder / "train.py").write_text(script)
    with LocalRun(folder, command, snapshot_steps=1, **{"workers": 2, **spec}) as run:
        return run.wait()["status"], run.log


def list_results(log: str) -> list[str]:
    return sorted(re.findall(r"RESULT (.*)", log))


def assert_failed_once(status: dict[str, Any], message: str) -> None:
    failed = find_condition({"status": status}, "Failed")
    assert (failed.get("reason"), status["incarnation"]) == ("LaunchError", 1), status
    assert message in failed["message"]


@pytest.mark.torch
def test_torchrun_in_a_shell(tmp_path: Path) -> None:
    with LocalRun(tmp_path, cli=["-f", str(MANIFESTS / "torchrun-in-a-shell.yaml")], snapshot_steps=None) as run:
        status = run.wait()["status"]
    assert (status["state"], status["incarnation"]) == ("Succeeded", 1)
    assert list_results(run.log) == [f"rank {rank} of 4" for rank in range(4)]
    assert run.log.count("has reached torchrun") == run.log.count("imported the program's libraries") == 2


def test_each_pod_trains_alone(tmp_path: Path) -> None:
    with LocalRun(tmp_path, cli=["-f", str(MANIFESTS / "each-pod-trains-alone.yaml")], snapshot_steps=None) as run:
        run.wait_until(lambda: run.exit_code is not None)
    assert run.exit_code == 2 and "Write `torchrun train.py`" in " ".join(run.log.split())


@pytest.mark.torch
def test_save_on_eviction(tmp_path: Path) -> None:
    command = '[sh, -c, "torchrun /job/train.py | cat; false"]'
    text = (MANIFESTS / "save-on-eviction.yaml").read_text()
    (tmp_path / "job.yaml").write_text(text.replace('"20"', '"7"').replace("[python, /job/train.py]", command))
    with LocalRun(tmp_path, cli=["-f", "job.yaml"], snapshot_steps=None) as run:
        run.wait_until(lambda: run.log.count("starts at step 0") == 2)
        run.kill_worker(1, number=signal.SIGTERM)
        step = run.wait_for_log(r"saved step (\d+)")[1]
        run.wait_until(lambda: run.log.count(f"starts at step {step}\n") == 2)


# Lines with several parts. Their ranks import no torch.

RANK = "torchrun --no-python bash -c"


def test_rank_restarts_in_its_launcher_and_lost_pod_restarts_line(tmp_path: Path) -> None:
    """The first launcher must also return only after the ranks of all pods."""
    second = "test -e done-0 && test -e done-1 || exit 1\n"
    second += "echo RESULT second $DISTTRAIN_INCARNATION $RANK $$; until [ -e end ]; do sleep 0.05; done"
    (tmp_path / "second.sh").write_text(second)
    first = f"{RANK} 'sleep $RANK; echo RESULT first; touch done-$RANK'"
    with LocalRun(tmp_path, shell(f"{first} && torchrun --no-python sh second.sh"), workers=2, snapshot_steps=1) as run:
        run.wait_for_log("second 1 0")
        (pid,) = run.wait_for_log(r"second 1 1 (\d+)").groups()
        os.kill(int(pid), signal.SIGKILL)
        run.wait_until(lambda: run.log.count("RESULT second 2") == 2)
        assert run.log.count("RESULT first") == 2
        run.kill_worker(1)
        run.wait_until(lambda: run.log.count("RESULT second 3") == 2)
        assert run.log.count("RESULT first") == 4
        (tmp_path / "end").touch()
        assert run.wait()["status"]["state"] == "Succeeded"


def test_line_that_chooses_checkpoint_runs_again(tmp_path: Path) -> None:
    line = f"""if [ -e saved ]; then RESUME=yes; fi; {RANK} 'sleep 1; touch saved; test -n "$1"' rank "$RESUME" """
    status, _ = run_to_end(tmp_path, shell(line))
    assert (status["state"], status["incarnation"]) == ("Succeeded", 2)


# Launchers


@pytest.mark.torch
def test_carried_over_lines_form_one_group_each(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(
        "compute_environment: LOCAL_MACHINE\ndistributed_type: MULTI_GPU\nnum_machines: 1\nnum_processes: 8\n"
    )
    (tmp_path / "run.sh").write_text(
        "set -e\nexport PYTHONPATH=$PWD\n"
        "torchrun --nnodes=1:4 --nproc_per_node=auto --rdzv_backend=c10d --rdzv_endpoint=old-master-0:29400 \\\n"
        "    --max_restarts=3 -m count elastic\n"
        "python3 -m torch.distributed.launch --nnodes=$WORLD_SIZE --node_rank=$RANK count.py\n"
        'python -c \'from torch.distributed.run import main; main(["count.py", "api"])\'\n'
        "accelerate launch --config_file config.yaml count.py config\n"
    )
    status, log = run_to_end(tmp_path, ["sh", "run.sh"])
    assert (status["state"], status["incarnation"]) == ("Succeeded", 1)
    labels = ("--local-rank=0", "api", "config", "elastic")
    assert list_results(log) == [f"{label} {rank} of 2" for label in labels for rank in (0, 1)]


@pytest.mark.torch
def test_virtual_local_rank_is_carried_out(tmp_path: Path) -> None:
    script = COUNT.replace("sys.argv[1:]", "os.environ[name] for name in ('LOCAL_RANK', 'CUDA_VISIBLE_DEVICES')")
    command = shell("unset CUDA_VISIBLE_DEVICES; torchrun --virtual-local-rank train.py")
    status, log = run_to_end(tmp_path, command, "import os" + script, processesPerWorker=2)
    assert (status["state"], status["incarnation"]) == ("Succeeded", 1)
    assert list_results(log) == sorted(f"0 {rank % 2} {rank} of 4" for rank in range(4))


@pytest.mark.torch
def test_default_trainer_averages_gradients_on_cpu(tmp_path: Path) -> None:
    script = (SCRIPTS / "hf_trainer.py").read_text().replace("use_cpu=True", 'ddp_backend="gloo"')
    assert "ddp_backend" in script
    command = ["accelerate", "launch", "--num_processes=2", "train.py"]
    (tmp_path / "train.py").write_text(script)
    with LocalRun(tmp_path, command, workers=1, snapshot_steps=1) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.digests == reference_digests("hf_trainer.py", ranks=2)


@pytest.mark.torch
def test_earlier_program_leaves_state_of_later_one_alone(tmp_path: Path) -> None:
    """Both programs have the same arguments, settings and data."""
    programs = [shlex.join(with_fault(fault, 0, 28, "ddp_loop.py", "--epochs=2")) for fault in ("none", "kill")]
    command, recovery = shell(" && ".join(programs)), {"resumeLoops": True}
    with LocalRun(tmp_path, command, workers=1, recovery=recovery, snapshot_steps=5) as run:
        run.wait()
    assert re.findall(r"(restored from step|resuming at step) (\d+)", run.log) == [
        ("restored from step", "40"),
        ("resuming at step", "25"),
    ]
    assert run.digests == reference_digests("ddp_loop.py", "--epochs=2", ranks=1)


@pytest.mark.torch
def test_replacement_pod_skips_finished_program(tmp_path: Path) -> None:
    arguments = shlex.join(with_fault("pause", 1, 12, "ddp_loop.py")[1:])
    line = f"{RANK} 'echo RESULT first' && torchrun {arguments}"
    env, recovery = {"FAULT_GATE": str(tmp_path / "never")}, {"resumeLoops": True}
    with LocalRun(tmp_path, shell(line), workers=2, env=env, recovery=recovery, snapshot_steps=1) as run:
        run.wait_for_log("fault: pause")
        run.kill_worker(1)
        status = run.wait()["status"]
    assert run.digests == reference_digests("ddp_loop.py")
    assert (status["state"], status["incarnation"]) == ("Succeeded", 2)
    assert len(re.findall(r"\] RESULT first", run.log)) == 2
    assert status["recovery"]["last"]["method"] == "Memory" and status["recovery"]["last"]["lostSteps"] <= 1


@pytest.mark.torch
def test_second_launcher_has_own_checkpoints(tmp_path: Path) -> None:
    script = """
import torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(2):
    print("RESULT step", step, flush=True)
    optimizer.step()
"""
    command = shell("torchrun train.py && torchrun train.py")
    status, log = run_to_end(tmp_path, command, script, workers=1, recovery={"resumeLoops": True})
    assert status["state"] == "Succeeded" and sorted(list_results(log)) == ["step 0"] * 2 + ["step 1"] * 2
    assert status["instrumentation"]["integration"] == "Loop"


@pytest.mark.torch
def test_nested_torchrun_runs_by_itself(tmp_path: Path) -> None:
    script = f"""
import subprocess, torch, torch.distributed as dist
{STEP}
dist.init_process_group("gloo")
if dist.get_rank() == 0:
    subprocess.run(["torchrun", "count.py", "nested"], check=True)
dist.barrier()
"""
    status, log = run_to_end(tmp_path, shell("torchrun train.py"), script)
    assert status["state"] == "Succeeded" and list_results(log) == ["nested 0 of 1"]


# The check of the group


@pytest.mark.torch
def test_lightning_without_size_gets_job_size(tmp_path: Path) -> None:
    script = re.sub(r" +(devices|num_nodes|strategy)=options.*\n", "", (SCRIPTS / "lightning_fit.py").read_text())
    (tmp_path / "train.py").write_text(script)
    with LocalRun(tmp_path, ["python", "train.py"], workers=2, snapshot_steps=1) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.digests == reference_digests("lightning_fit.py", "--devices", "2", ranks=2)


@pytest.mark.torch
@pytest.mark.parametrize(
    ("script", "message"),
    [
        (SPAWN.format(join=OWN_GROUP), "its own group of 2 ranks"),
        (
            "import os, torch.distributed as dist\nif os.environ['RANK'] == '0': dist.init_process_group('gloo')",
            "has ended without calling it",
        ),
        (
            "import accelerate as a\na.Accelerator(fsdp_plugin=a.FullyShardedDataParallelPlugin(fsdp_version=2))",
            "the script asks for FSDP",
        ),
    ],
    ids=["group-per-pod", "absent-rank", "fsdp-on-cpu"],
)
def test_wrong_group_fails_once(tmp_path: Path, script: str, message: str) -> None:
    assert_failed_once(run_to_end(tmp_path, ["python", "train.py"], script)[0], message)


@pytest.mark.torch
def test_independent_workers_may_train_alone(tmp_path: Path) -> None:
    status, log = run_to_end(tmp_path, ["torchrun", "--standalone", "count.py", "alone"], independentWorkers=True)
    assert status["state"] == "Succeeded" and list_results(log) == ["alone 0 of 1"] * 2
