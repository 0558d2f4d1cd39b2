"""What a rank is started with."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace

import pytest

from disttrain_contract import env
from disttrain_contract.env import RunConfig, WorkerEnv
from disttrain_contract.messages import Membership
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_contract.torchrun import is_torchrun
from disttrain_runtime.agent.launch import PRELOAD, preload, rank_specs, spare_spec

MEMBERS = Membership(incarnation=4, workers=3, processes_per_worker=2, master_addr="10.0.0.1", master_port=29504)
WORKER = WorkerEnv(
    job="mnist",
    job_uid="u",
    namespace="team",
    pod_name="mnist-1",
    pod_uid="p",
    pod_ip="10.0.0.2",
    node_name="n",
    worker_index=1,
    workers=3,
    operator_url="",
    checkpoint_mount="/checkpoints",
    run=RunConfig(command=("python", "train.py"), args=("--lr", "$HOME; echo")),
)


def test_a_command_runs_as_it_stands_once_per_rank() -> None:
    specs = rank_specs(WORKER, MEMBERS, 1, {})
    assert [(s.rank, s.local_rank) for s in specs] == [(2, 0), (3, 1)]
    assert {s.argv for s in specs} == {("python", "train.py", "--lr", "$HOME; echo")}


def test_variables_in_a_command_are_replaced_as_in_any_container() -> None:
    words = ("--out=$(DISTTRAIN_JOB_DIR)/$(RANK)", "$(date)", "$$(RANK)", "$HOME")
    spec = rank_specs(replace(WORKER, run=RunConfig(command=("python", "train.py"), args=words)), MEMBERS, 1, {})[1]
    assert spec.argv[2:] == (f"--out={spec.environment['DISTTRAIN_JOB_DIR']}/3", "$(date)", "$(RANK)", "$HOME")


def test_a_driver_that_gke_mounts_is_found_unless_the_image_knows_better() -> None:
    def path(base: dict[str, str]) -> str:
        return rank_specs(WORKER, MEMBERS, 1, base)[0].environment["LD_LIBRARY_PATH"]

    assert path({}) == "/usr/local/nvidia/lib64" and path({"LD_LIBRARY_PATH": "/cuda"}) == "/cuda"


def test_the_warm_parent_of_a_task_has_its_way_to_train_imported_and_no_other() -> None:
    run = RunConfig(entrypoint="a:b", strategy=StrategyConfig(synchronization=Synchronization(method="gossip")))
    assert preload(run, None) == (
        *PRELOAD,
        "disttrain_runtime.strategies.parallel.replicated",
        "disttrain_runtime.strategies.sync.gossip",
    )
    run = replace(run, strategy=StrategyConfig(parallelism=Parallelism(shard="full", stages=2)))
    assert preload(run, None) == (*PRELOAD, "disttrain_runtime.strategies.parallel.pipeline.plan")


def test_a_task_runs_under_our_worker() -> None:
    task = replace(WORKER, run=RunConfig(entrypoint="digits:build", args=("--lr", "1")))
    assert rank_specs(task, MEMBERS, 1, {})[0].argv == (sys.executable, "-m", "disttrain_runtime.worker")


def test_only_ranks_that_outlive_their_group_are_not_ended_by_torch_when_nccl_has_an_error() -> None:
    task = replace(WORKER, run=RunConfig(entrypoint="digits:build"))
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    assert rank_specs(task, MEMBERS, 1, {})[0].environment[name] == "0"
    assert rank_specs(task, MEMBERS, 1, {name: "1"})[0].environment[name] == "1", "whoever sets it knows why"
    assert name not in rank_specs(WORKER, MEMBERS, 1, {})[0].environment


def test_torchrun_starts_the_ranks_of_a_pod_itself() -> None:
    torchrun = replace(WORKER, run=RunConfig(command=("/opt/bin/torchrun", "train.py")))
    (spec,) = rank_specs(torchrun, MEMBERS, 1, {})
    assert spec.rank == 2
    assert spec.argv == (
        "/opt/bin/torchrun", "--nnodes=3", "--nproc_per_node=2", "--node_rank=1", "--master_addr=10.0.0.1", "--master_port=29504", "train.py",
    )  # fmt: skip
    module = replace(
        WORKER, run=RunConfig(command=("python", "-m", "torch.distributed.run", "--nnodes=1", "-m", "mine"))
    )
    (spec,) = rank_specs(module, MEMBERS, 1, {})
    assert spec.argv[:4] == ("python", "-m", "torch.distributed.run", "--nnodes=3")
    assert spec.argv[-3:] == ("--nnodes=1", "-m", "mine"), "the user's own come last, and win"


@pytest.mark.parametrize(
    ("command", "told"),
    [(("torchrun", "train.py"), False), (("python", "train.py"), False), (("sh", "-c", "torchrun train.py"), True)],
)
def test_a_torchrun_that_a_rank_starts_for_an_evaluation_knows_nothing_of_the_group(
    command: tuple[str, ...], told: bool
) -> None:
    first, *_ = rank_specs(replace(WORKER, run=RunConfig(command=command)), MEMBERS, 1, {})
    assert any(name.startswith("PET_") for name in first.environment) is told


@pytest.mark.parametrize(
    ("command", "it_is"),
    [
        (("torchrun",), True),
        (("/usr/bin/torchrun", "-m", "x"), True),
        (("python", "-m", "torch.distributed.run", "train.py"), True),
        (("python", "-m", "torch.distributed.launch"), True),
        (("python", "train.py", "torchrun"), False),
        (("python", "-m", "train"), False),
        (("python", "-m"), False),
        ((), False),
    ],
)
def test_what_is_torchrun(command: tuple[str, ...], it_is: bool) -> None:
    assert is_torchrun(command) is it_is


def test_a_rank_sees_who_it_is_and_all_that_the_pod_sees() -> None:
    second = rank_specs(WORKER, MEMBERS, 1, {"MINE": "1", "RANK": "77", "PYTHONUNBUFFERED": "0"})[1].environment
    assert second["MINE"] == "1" and second["PYTHONUNBUFFERED"] == "0", "the user's word stands"
    assert second["RANK"] == "3" and second["WORLD_SIZE"] == "6", "but not about the group"
    assert second[env.INCARNATION] == "4" and second[env.JOB_DIR] == "/checkpoints/mnist"
    assert WorkerEnv.from_env(second) == WORKER


def test_without_a_volume_there_is_no_job_directory() -> None:
    assert env.JOB_DIR not in rank_specs(replace(WORKER, checkpoint_mount=""), MEMBERS, 1, {})[0].environment


def test_last_words_are_not_lost_in_a_buffer_and_cores_are_shared() -> None:
    environment = rank_specs(WORKER, MEMBERS, 1, {})[0].environment
    assert environment["PYTHONUNBUFFERED"] == environment["PYTHONFAULTHANDLER"] == environment["OMP_NUM_THREADS"] == "1"
    alone = rank_specs(WORKER, replace(MEMBERS, processes_per_worker=1), 1, {})[0].environment
    assert "OMP_NUM_THREADS" not in alone


def test_what_a_step_frees_is_kept_for_the_next_one() -> None:
    """By glibc, which reads this before the first line of Python runs. Page faults are counted, not time."""
    script = (
        "import resource\n"
        "def step(): return [bytearray(400_000) for _ in range(20)] and None\n"
        "step(), step()\n"
        "before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt\n"
        "for _ in range(50): step()\n"
        "print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)"
    )
    kept = rank_specs(WORKER, MEMBERS, 1, {})[0].environment
    faults = {
        name: int(subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, check=True).stdout)
        for name, env in {"glibc": {}, "ours": {k: v for k, v in kept.items() if k.startswith("MALLOC_")}}.items()
    }
    assert faults["ours"] < faults["glibc"] / 10, faults


def test_a_pod_may_take_another_place_than_its_own_index() -> None:
    first = rank_specs(WORKER, MEMBERS, 0, {})[0]
    assert (first.rank, first.environment["GROUP_RANK"]) == (0, "0")


def test_a_spare_knows_its_job_and_not_its_place() -> None:
    task = replace(WORKER, run=RunConfig(entrypoint="digits:build"))
    spare = spare_spec(task, 2, {})
    assert spare.argv == (sys.executable, "-m", "disttrain_runtime.worker")
    assert spare.environment[env.SPARE] and spare.environment[env.JOB_DIR] == "/checkpoints/mnist"
    assert not {"RANK", "MASTER_ADDR", env.INCARNATION} & set(spare.environment)
