"""`resize_weight_error`: the final weights of a job that shrinks and grows, against torchrun at its full size."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from benchmarks import checkout
from benchmarks.scripts.cluster import create_namespace
from benchmarks.scripts.results import create_work_directory, read_commit
from benchmarks.spot import capacity
from benchmarks.spot.capacity import SCRIPT, WORKERS
from benchmarks.targets import record_target
from dev import access
from support.harness.cluster import Job, remove_pods
from support.scenarios.resizes import measure_weight_error

FRAMEWORKS = ("trainer", "lightning")
OPTIONS = ("--samples=403", "--epochs=6")
"""An epoch has 26 steps, of which the last has fewer batches."""
STEP_SECONDS = 0.5
STEPS_PER_SIZE = 10
WAIT_SECONDS = 600


def run_torchrun(framework: str, folder: Path) -> Path:
    """Train with plain torchrun, and return the folder with the weights."""
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={WORKERS}"]
    command = [*launcher, str(SCRIPT), framework, f"--output-dir={folder}", *OPTIONS]
    subprocess.run(command, env=checkout.build_environment(access.REPOSITORY), capture_output=True, check=True)
    return folder


def wait_for_steps(train: Job, workers: int) -> None:
    """Wait until a group of this size has made some steps."""

    def is_running() -> bool:
        members = train.status.get("members", range(WORKERS))
        return len(members) == workers and train.condition("Running").get("reason") == "Running"

    train.cluster.until(f"{workers} workers run", is_running, WAIT_SECONDS)
    step = train.wait_step(train.wait_step(1, WAIT_SECONDS) + STEPS_PER_SIZE, WAIT_SECONDS)
    print(f"{train.name}: step {step} with {workers} workers", flush=True)


def run_on_cluster(framework: str, folder: Path) -> Path:
    """Train with 4, 2, 1 and 4 workers, and return the folder with the weights."""
    with create_namespace(f"bench-spot-{framework}") as cluster, capacity.limit_workers(cluster, [framework]):
        train = capacity.submit(cluster, framework, [framework, *OPTIONS], STEP_SECONDS, is_elastic=True)
        wait_for_steps(train, WORKERS)
        cluster.kubectl("drain", "node-3", "--delete-emptydir-data", f"--pod-selector={train.selector}", timeout=300)
        wait_for_steps(train, 2)
        cluster.kubectl("cordon", "node-2")
        remove_pods(train, [pod for pod in train.list_members() if pod["spec"]["nodeName"] == "node-2"])
        wait_for_steps(train, 1)
        cluster.kubectl("uncordon", *capacity.SLOTS)
        wait_for_steps(train, WORKERS)
        train.wait("Succeeded", timeout=WAIT_SECONDS)
        print(f"{framework}: RecoveryExact: {train.condition('RecoveryExact')}")
        print(cluster.kubectl("get", "events", f"--field-selector=involvedObject.name={framework}").stdout)
        download = ["cp", f"{framework}:out/weights.pt", str(folder / "weights.pt"), "-n", cluster.namespace]
        folder.mkdir()
        subprocess.run([sys.executable, "-m", "disttrain.cli.main", *download], env=access.environment(), check=True)
    return folder


def measure() -> None:
    """Record the larger error of the two frameworks."""
    commit = read_commit()
    errors = {}
    with create_work_directory() as work:
        for framework in FRAMEWORKS:
            reference = run_torchrun(framework, work / f"torchrun-{framework}")
            errors[framework] = measure_weight_error(run_on_cluster(framework, work / framework), reference)
            print(errors, flush=True)
    record_target(
        "resize_weight_error",
        max(errors.values()),
        "<= 0.001",
        ours=", ".join(f"{name} {error:.2g}" for name, error in errors.items()),
        baseline="torchrun with four ranks",
        note="The jobs ran in pods, with a drain and a lost pod.",
        n=1,
        commit=commit,
        command="make bench NAME=spot",
    )
