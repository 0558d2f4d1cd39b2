"""Runs the script in a network namespace whose loopback device has a limited rate."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.checkout import build_environment
from benchmarks.scripts.results import create_work_directory, read_commit
from dev.access import REPOSITORY

TORCHRUN = "torchrun"
POWER_SGD = "powerSGD,rank=4"
_WARMUP_STEPS = 11


@dataclass(frozen=True)
class Job:
    """One training run on two ranks.

    Attributes:
        method: `TORCHRUN`, or the value of `--compression` or `--synchronization`.
        megabits: The rate that both directions share, in Mbit/s, or 0 for no limit.
    """

    method: str
    steps: int
    seed: int
    megabits: int


@dataclass(frozen=True)
class Result:
    """The measurements of one job.

    Attributes:
        curve: The seconds since the call of `train()`, each with the held-out loss at that time.
        step_seconds: The mean over all steps but the first eleven and the last one. It includes snapshots.
        startup_seconds: The time from the command to the call of `train()`.
        sent_bytes: All traffic on the link, including snapshots.
    """

    job: Job
    curve: list[list[float]]
    step_seconds: float
    startup_seconds: float
    sent_bytes: int
    commit: str

    @property
    def final_loss(self) -> float:
        return self.curve[-1][1]

    def find_time_to(self, loss: float) -> float:
        """Return the seconds until the held-out loss was at most `loss`, or infinity if it never was."""
        return next((seconds for seconds, value in self.curve if value <= loss), float("inf"))


def _build_command(job: Job, folder: Path) -> list[str]:
    script = [str(Path(__file__).with_name("script.py")), str(folder), f"--steps={job.steps}", f"--seed={job.seed}"]
    if job.method == TORCHRUN:
        launcher = ["torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1", "--master-port=29500"]
    else:
        option = "--synchronization" if "everySteps" in job.method else "--compression"
        launcher = ["disttrain.cli.main", "run", "--local", "--workers=2", f"--output-dir={folder}/job"]
        launcher += [option, job.method, "--", sys.executable]
    link = "ip link set lo up"
    if job.megabits:
        link += f" && tc qdisc add dev lo root tbf rate {job.megabits}mbit burst 256kb latency 50ms"
    return ["unshare", "--net", "sh", "-c", f'{link} && exec "$@"', "sh", sys.executable, "-m", *launcher, *script]


def run_job(job: Job) -> Result:
    """Train, and return the measurements."""
    environment = {**build_environment(REPOSITORY), "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    commit = read_commit()
    with create_work_directory() as folder, (folder / "log").open("w") as log:
        launch = time.monotonic()
        command = _build_command(job, folder)
        subprocess.run(command, env=environment, cwd=folder, stdout=log, stderr=log, timeout=1200, check=True)
        raw = json.loads((folder / "result.json").read_text())
        moments = [moment - raw["start"] for moment in raw["moments"]]
        if len(moments) != job.steps + 1:
            raise SystemExit(f"{job} has repeated steps. See {log.name}.")
    steady = moments[_WARMUP_STEPS:-1]
    return Result(
        job,
        curve=[[round(moments[step], 2), round(loss, 4)] for step, loss in raw["losses"]],
        step_seconds=round((steady[-1] - steady[0]) / (len(steady) - 1), 5),
        startup_seconds=round(raw["start"] - launch, 1),
        sent_bytes=raw["sent_bytes"],
        commit=commit,
    )
