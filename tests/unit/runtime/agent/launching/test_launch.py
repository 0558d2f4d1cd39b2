"""Tests the command lines and environments of ranks."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace

import pytest

from disttrain_contract import env
from disttrain_contract.agent_protocol import Membership
from disttrain_contract.env import RunConfig, WorkerEnv
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.agent.launching.launch import PRELOAD, build_rank_specs, select_preload_modules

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


def test_command_runs_once_per_rank() -> None:
    specs = build_rank_specs(WORKER, MEMBERS, 1, {})
    assert [(s.rank, s.local_rank) for s in specs] == [(2, 0), (3, 1)]
    assert {s.argv for s in specs} == {("python", "train.py", "--lr", "$HOME; echo")}


def test_variables_in_command_are_expanded() -> None:
    arguments = ("--out=$(DISTTRAIN_JOB_DIR)/$(RANK)", "$(date)", "$$(RANK)", "$HOME")
    spec = build_rank_specs(
        replace(WORKER, run=RunConfig(command=("python", "train.py"), args=arguments)), MEMBERS, 1, {}
    )[1]
    assert spec.argv[2:] == (f"--out={spec.environment['DISTTRAIN_JOB_DIR']}/3", "$(date)", "$(RANK)", "$HOME")


def test_gke_driver_path_is_default() -> None:
    def path(base: dict[str, str]) -> str:
        return build_rank_specs(WORKER, MEMBERS, 1, base)[0].environment["LD_LIBRARY_PATH"]

    assert (
        path({}) == "/usr/local/nvidia/lib64" and path({"LD_LIBRARY_PATH": "/cuda"}) == "/cuda:/usr/local/nvidia/lib64"
    )
    assert path({"LD_LIBRARY_PATH": "/usr/local/nvidia/lib64:/cuda"}) == "/usr/local/nvidia/lib64:/cuda"


def test_preload_includes_only_job_strategy() -> None:
    run = RunConfig(entrypoint="a:b", strategy=StrategyConfig(synchronization=Synchronization(method="gossip")))
    assert select_preload_modules(run, None) == (
        *PRELOAD,
        "disttrain_runtime.task.strategies.parallel.replicated",
        "disttrain_runtime.task.strategies.sync.gossip",
    )
    run = replace(run, strategy=StrategyConfig(parallelism=Parallelism(shard="full", stages=2)))
    assert select_preload_modules(run, None) == (
        *PRELOAD,
        "disttrain_runtime.task.strategies.parallel.pipeline.plan",
        "disttrain_runtime.task.strategies.sync.all_reduce",
    )


def test_task_runs_worker_module() -> None:
    task = replace(WORKER, run=RunConfig(entrypoint="digits:build", args=("--lr", "1")))
    assert build_rank_specs(task, MEMBERS, 1, {})[0].argv == (sys.executable, "-m", "disttrain_runtime.worker")


def test_nccl_error_handling_is_that_of_torchrun() -> None:
    task = replace(WORKER, run=RunConfig(entrypoint="digits:build"))
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    assert build_rank_specs(task, MEMBERS, 1, {})[0].environment[name] == "1"
    assert build_rank_specs(task, MEMBERS, 1, {name: "0"})[0].environment[name] == "0", "the user may override it"
    assert build_rank_specs(WORKER, MEMBERS, 1, {})[0].environment[name] == "1"


def test_real_torchrun_gets_rendezvous_options() -> None:
    torchrun = replace(
        WORKER, run=RunConfig(command=("/opt/bin/torchrun", "train.py"), launch="PerPod", instrumentation="None")
    )
    (spec,) = build_rank_specs(torchrun, MEMBERS, 1, {})
    assert spec.rank == 2
    assert spec.argv == (
        "/opt/bin/torchrun", "--nnodes=3", "--nproc_per_node=2", "--node_rank=1",
        "--master_addr=10.0.0.1", "--master_port=29504", "train.py",
    )  # fmt: skip
    module = replace(
        WORKER,
        run=RunConfig(
            command=("python", "-m", "torch.distributed.run", "--nnodes=1", "-m", "mine"),
            launch="PerPod",
            instrumentation="None",
        ),
    )
    (spec,) = build_rank_specs(module, MEMBERS, 1, {})
    assert spec.argv[:4] == ("python", "-m", "torch.distributed.run", "--nnodes=3")
    assert spec.argv[-3:] == ("--nnodes=1", "-m", "mine"), "the user's options come last and take precedence"


def test_torchrun_really_runs_with_launchers_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("disttrain_runtime.rank.features.DISABLED", ("launchers",))
    torchrun = replace(WORKER, run=RunConfig(command=("torchrun", "train.py"), launch="PerPod"))
    assert "--nnodes=3" in build_rank_specs(torchrun, MEMBERS, 1, {})[0].argv


@pytest.mark.parametrize(
    ("command", "has_variables"),
    [(("python", "train.py"), False), (("sh", "-c", "torchrun train.py"), True)],
)
def test_torchrun_variables_are_set_only_for_wrappers(command: tuple[str, ...], has_variables: bool) -> None:
    first, *_ = build_rank_specs(replace(WORKER, run=RunConfig(command=command)), MEMBERS, 1, {})
    assert any(name.startswith("PET_") for name in first.environment) is has_variables


def test_pod_command_counts_pods() -> None:
    (spec,) = build_rank_specs(replace(WORKER, run=RunConfig(command=("./run",), launch="PerPod")), MEMBERS, 1, {})
    names = ("RANK", "NODE_RANK", "WORLD_SIZE", "PET_NNODES", "PET_NPROC_PER_NODE", "LOCAL_RANK")
    assert [spec.environment.get(name) for name in names] == ["1", "1", "3", "3", "2", None]


def test_rank_environment() -> None:
    second = build_rank_specs(WORKER, MEMBERS, 1, {"MINE": "1", "RANK": "77", "PYTHONUNBUFFERED": "0"})[1].environment
    assert second["MINE"] == "1" and second["PYTHONUNBUFFERED"] == "0", "the user's values take precedence"
    assert second["RANK"] == "3" and second["WORLD_SIZE"] == "6", "except for the position"
    assert second[env.INCARNATION] == "4" and second[env.JOB_DIR] == "/checkpoints/mnist"
    assert WorkerEnv.from_env(second) == WORKER


def test_no_job_directory_without_volume() -> None:
    assert env.JOB_DIR not in build_rank_specs(replace(WORKER, checkpoint_mount=""), MEMBERS, 1, {})[0].environment


def test_default_environment() -> None:
    environment = build_rank_specs(WORKER, MEMBERS, 1, {})[0].environment
    assert environment["PYTHONUNBUFFERED"] == environment["PYTHONFAULTHANDLER"] == environment["OMP_NUM_THREADS"] == "1"
    single = build_rank_specs(WORKER, replace(MEMBERS, processes_per_worker=1), 1, {})[0].environment
    assert "OMP_NUM_THREADS" not in single


def test_malloc_settings_reduce_page_faults() -> None:
    """These settings take effect when the process starts. The test counts page faults, not time."""
    script = (
        "import resource\n"
        "def step(): return [bytearray(400_000) for _ in range(20)] and None\n"
        "step(), step()\n"
        "before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt\n"
        "for _ in range(50): step()\n"
        "print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)"
    )
    environment = build_rank_specs(WORKER, MEMBERS, 1, {})[0].environment
    faults = {
        name: int(subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, check=True).stdout)
        for name, env in {
            "glibc": {},
            "ours": {k: v for k, v in environment.items() if k.startswith("MALLOC_")},
        }.items()
    }
    assert faults["ours"] < faults["glibc"] / 10, faults


def test_group_rank_may_differ_from_worker_index() -> None:
    first = build_rank_specs(WORKER, MEMBERS, 0, {})[0]
    assert (first.rank, first.environment["GROUP_RANK"]) == (0, "0")
