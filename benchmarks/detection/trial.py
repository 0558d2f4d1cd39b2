"""What one job runs, and the log in which its ranks record their steps independently of disttrain."""

from __future__ import annotations

import itertools
import json
import os
import signal
from dataclasses import dataclass
from pathlib import Path

NO_NOISE, BACKWARD, BOTH = ("none", "backward", "both")
"""Which passes sum in a random order."""
PRECISIONS = ("float32", "bfloat16")
SNAPSHOT_STEPS = 40
REPEATED_STEPS = 6
JUDGED_STEPS = 5


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One job. Only its last rank loses state, and that rank is killed after each of the first `faults` snapshots."""

    program: str = "nothing_lost"
    client: str = "loop"
    ranks: int = 1
    model: str = "mlp"
    noise: str = NO_NOISE
    precision: str = "float32"
    faults: int = 1
    seed: int = 0

    @property
    def steps(self) -> int:
        """The length of the run."""
        return self.faults * SNAPSHOT_STEPS + 2 * REPEATED_STEPS


@dataclass(frozen=True)
class Recovery:
    """What the log says about the repeated steps of one recovery.

    Attributes:
        step: The restored step.
        has_changed: Whether any bit differs in the losses of the next five steps, or in the weights after them.
        differences: The relative difference of each repeated loss, on the rank where it is largest.
    """

    step: int
    has_changed: bool
    differences: list[float]


def read_trial() -> Trial:
    """Return the trial of this rank."""
    return Trial(**json.loads(os.environ["BENCH_TRIAL"]))


def get_rank_file(name: str) -> Path:
    """Return the path of a file of this rank that outlives the process."""
    return Path(os.environ["BENCH_FOLDER"], f"{name}-{os.environ['RANK']}")


def log_step(step: int, loss: float, weights: int) -> None:
    """Record the loss of a step, and a checksum of the weights before it."""
    with get_rank_file("steps").open("a") as file:
        file.write(json.dumps([step, loss, weights]) + "\n")


def kill_if_due(step: int) -> None:
    """Kill this process in the first attempt of the seventh step after a snapshot."""
    restored = step - 1 - REPEATED_STEPS
    if restored > 0 and restored % SNAPSHOT_STEPS == 0 and not has_returned_to(restored):
        get_rank_file(f"fault-{restored}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def has_returned_to(step: int) -> bool:
    """Return whether this rank was killed after a snapshot of this step."""
    return get_rank_file(f"fault-{step}").exists()


def read_recoveries(folder: Path, trial: Trial) -> list[Recovery]:
    """Compare the two attempts of the steps after each snapshot."""
    losses: dict[tuple[int, int], list[float]] = {}
    weights: dict[int, set[tuple[int, int]]] = {}
    ranks = range(trial.ranks)
    for rank in ranks:
        rows = map(json.loads, (folder / f"steps-{rank}").read_text().splitlines())
        for step, passes in itertools.groupby(rows, key=lambda row: row[0]):
            _, loss, checksum = list(passes)[-1]  # A recovery may warm up DDP with a pass that it discards.
            losses.setdefault((rank, step), []).append(loss)
            weights.setdefault(step, set()).add((rank, checksum))
    recoveries = []
    for restored in range(SNAPSHOT_STEPS, trial.steps, SNAPSHOT_STEPS):
        steps = [[losses[rank, restored + 1 + index] for rank in ranks] for index in range(REPEATED_STEPS)]
        if len(losses[0, restored]) != 1 or {len(attempts) for step in steps for attempts in step} != {2}:
            raise RuntimeError(f"The job in {folder} has not returned to step {restored} exactly once.")
        differences = [float(f"{max(abs(second / first - 1) for first, second in step):.2e}") for step in steps]
        has_other_weights = len(weights[restored + JUDGED_STEPS + 1]) > trial.ranks
        recoveries.append(Recovery(restored, any(differences[:JUDGED_STEPS]) or has_other_weights, differences))
    return recoveries
