"""`spot_time_vs_fixed`: the time of a job with and without `spec.elastic`, if half of its workers are often away."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

from benchmarks.scripts.cluster import create_namespace
from benchmarks.scripts.results import read_commit
from benchmarks.spot import capacity
from benchmarks.targets import record_target
from support.harness.cluster import Job

SPOT_NODE = "node-3"
PRESENT_SECONDS = 90
AWAY_SECONDS = 180
SHORT_AWAY_SECONDS = 25
"""A job without `elastic` cannot train while its workers are away, so the rest of that time is only counted."""
STEP_SECONDS = 1.0
STEPS = 690
"""The elastic job needs at least four cycles for these."""
MAX_CYCLES = 20


def wait_for_end(train: Job, seconds: float) -> float | None:
    """Return after how many seconds the job has succeeded, or None if it still runs after `seconds`."""
    began = time.monotonic()
    while (elapsed := time.monotonic() - began) < seconds:
        if train.status["state"] in ("Succeeded", "Failed"):
            train.wait("Succeeded")
            return elapsed
        time.sleep(0.5)
    return None


def run_cycles(train: Job, away_seconds: float) -> float:
    """Take half of a job's capacity away in each cycle, and return the seconds from its first step to its end."""
    train.wait_step(1, 600)
    for cycle in range(MAX_CYCLES):
        began = cycle * (PRESENT_SECONDS + AWAY_SECONDS)
        if (seconds := wait_for_end(train, PRESENT_SECONDS)) is not None:
            return began + seconds
        capacity.reclaim_node(train, SPOT_NODE)
        if (seconds := wait_for_end(train, away_seconds)) is not None:
            return began + PRESENT_SECONDS + seconds
        print(f"{train.name}: step {train.status['progress']['step']} after {cycle + 1} cycles", flush=True)
        capacity.advertise(train.cluster, train.name, {SPOT_NODE: capacity.SLOTS[SPOT_NODE]})
    raise SystemExit(f"{train.name} has not finished in {MAX_CYCLES} cycles.\n{train.cluster.describe()}")


def measure() -> None:
    """Run both jobs at the same time. Their steps sleep."""
    commit = read_commit()
    names = ["elastic", "fixed"]
    arguments = ["lightning", f"--samples={STEPS * 8}", "--epochs=1", "--accumulation=1"]
    with create_namespace("bench-spot") as cluster, capacity.limit_workers(cluster, names):
        jobs = [capacity.submit(cluster, name, arguments, STEP_SECONDS, is_elastic=name == "elastic") for name in names]
        with ThreadPoolExecutor() as pool:
            elastic, fixed = pool.map(run_cycles, jobs, [AWAY_SECONDS, SHORT_AWAY_SECONDS])
    cycle = PRESENT_SECONDS + AWAY_SECONDS
    print(f"elastic: {elastic:.0f} s, fixed: {fixed:.0f} s")
    record_target(
        "spot_time_vs_fixed",
        elastic / fixed,
        "<= 0.6",
        ours=f"{elastic:.0f} s ({elastic / cycle:.1f} cycles)",
        baseline=f"{fixed:.0f} s (without `elastic`)",
        note=f"{STEPS} steps of {STEP_SECONDS:.0f} s. Two of four workers are present for {PRESENT_SECONDS} s and away "
        f"for {AWAY_SECONDS} s. The baseline's waits beyond {SHORT_AWAY_SECONDS} s are counted, and not waited for.",
        n=1,
        commit=commit,
        command="make bench NAME=spot",
    )
