"""`step_traffic`, `step_traffic_growth` and `step_host_time`: what protection adds to a step of a Trainer script.

This checkout and an older commit share a control, which is the same job with `instrumentation: None`. Each job runs in
a network namespace of its own, so the counters of its loopback device are its traffic. That needs root.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.checkout import build_environment, check_out
from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish, record_result
from benchmarks.targets import is_met
from dev.access import REPOSITORY
from tests.support.harness import local_run

Sample = dict[str, Any]
SCRIPT = Path(__file__).with_name("step_cost_script.py")
CONTROL = "control"
OURS = "disttrain"
BASELINE = "6f03d2dd"
ROUNDS = 7
TRAFFIC_MODELS = ("tiny", "batchnorm")
FEW_RANKS, MANY_RANKS = 4, 16
_TIMEOUT_SECONDS = 1800


def run_job(checkout: Path, model: str, ranks: int, *, is_protected: bool) -> dict[str, float]:
    """Run one job on two workers, and return the cost of a step."""
    with create_work_directory() as folder:
        result = folder / "result.json"
        command = ["python", str(SCRIPT), model, str(result)]
        spec = {"image": "local", "workers": 2, "processesPerWorker": ranks // 2, "command": command}
        spec |= {} if is_protected else {"instrumentation": "None"}
        job = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": {"name": "cost"}}
        (folder / "job.json").write_text(json.dumps({**job, "spec": spec}))
        isolate = ["unshare", "--net", "--", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        done = subprocess.run(
            [*isolate, "timeout", str(_TIMEOUT_SECONDS), *local_run.CLI, "run", "--local", "-f", "job.json"],
            env=local_run.build_environment({"PYTHONPATH": build_environment(checkout)["PYTHONPATH"]}),
            cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
        )  # fmt: skip
        if done.returncode:
            raise SystemExit(f"The job in {folder} has failed:\n{done.stdout[-3000:]}")
        cost: dict[str, float] = json.loads(result.read_text())
        return cost


def measure(old: Path, model: str, ranks: int, systems: Sequence[str]) -> list[Sample]:
    """Run one job for each system in turn, and return its cost and what that adds to the control's."""
    costs = {}
    for system in systems:
        costs[system] = run_job(old if system == BASELINE else REPOSITORY, model, ranks, is_protected=system != CONTROL)
        print(f"{model}, {ranks} ranks, {system}: {costs[system]}", file=sys.stderr)
    return [
        {"model": model, "ranks": ranks, "system": system, **cost}
        | {f"added_{name}": value - costs[CONTROL][name] for name, value in cost.items()}
        for system, cost in costs.items()
    ]


def build_report(samples: Sequence[Sample], fields: Mapping[str, str]) -> Report:
    """Return the medians of some fields, which are given by their titles, and plot the first of them."""
    jobs: dict[str, list[Sample]] = {}
    for sample in samples:
        jobs.setdefault("{model}, {ranks} ranks, {system}".format(**sample), []).append(sample)
    rows = [
        [job, *(f"{statistics.median(run[name] for run in runs):.1f}" for name in fields.values())]
        for job, runs in jobs.items()
    ]
    label, plotted = next(iter(fields.items()))
    groups = {job: [run[plotted] for run in runs] for job, runs in jobs.items()}
    return Report(columns=("job", *fields), rows=rows, groups=groups, label=label)


def _compare(
    part: str, ours: float, other: float, target: str, *, unit: str, of: str, n: int, note: str
) -> TargetResult:
    return TargetResult(
        value=ours / other,
        target=target,
        met=is_met(ours / other, target),
        ours=f"{ours:.2f} {unit}",
        baseline=f"{other:.2f} {unit} ({of})",
        n=n,
        note=note,
        command=f"make bench NAME=step-cost OPTIONS={part}",
    )


def measure_traffic(old: Path) -> None:
    """Record `step_traffic` and `step_traffic_growth`."""
    samples = []
    for model in TRAFFIC_MODELS:
        for ranks in (FEW_RANKS, MANY_RANKS):
            has_baseline = (model, ranks) == ("tiny", MANY_RANKS)
            samples += measure(old, model, ranks, [CONTROL, OURS, BASELINE] if has_baseline else [CONTROL, OURS])
    added = {(sample["system"], sample["model"], sample["ranks"]): sample["added_kb_per_rank"] for sample in samples}
    fields = {
        "KB per rank and step": "kb_per_rank",
        "added KB": "added_kb_per_rank",
        "packets": "packets_per_rank",
        "added packets": "added_packets_per_rank",
    }
    traffic = _compare(
        "traffic", added[OURS, "tiny", MANY_RANKS], added[BASELINE, "tiny", MANY_RANKS], "<= 0.05",
        unit="KB", of=BASELINE, n=1, note=f"Added per rank and step on {MANY_RANKS} ranks.",
    )  # fmt: skip
    publish("step_traffic", samples, build_report(samples, fields), traffic, is_full_run=True)
    ratios = {model: added[OURS, model, MANY_RANKS] / added[OURS, model, FEW_RANKS] for model in TRAFFIC_MODELS}
    worst = max(ratios, key=ratios.__getitem__)
    note = ", ".join(f"`{model}` {ratio:.2f}" for model, ratio in ratios.items())
    growth = _compare(
        "traffic", added[OURS, worst, MANY_RANKS], added[OURS, worst, FEW_RANKS], "<= 1.3",
        unit="KB", of=f"{FEW_RANKS} ranks", n=1, note=f"The worse of {note}.",
    )  # fmt: skip
    print(f"step_traffic_growth: {growth.value:.3f} (target {growth.target}). {growth.note}")
    record_result("step_traffic_growth", growth)


def measure_host_time(old: Path, rounds: int) -> None:
    """Record `step_host_time`."""
    systems = [OURS, CONTROL, BASELINE]
    samples = []
    for index in range(rounds):
        samples += measure(old, "deep", 2, systems[index % 3 :] + systems[: index % 3])

    def compute_median(system: str, name: str) -> float:
        return float(statistics.median(sample[name] for sample in samples if sample["system"] == system))

    means = [compute_median(system, "added_mean_cpu_ms") for system in (OURS, BASELINE)]
    result = _compare(
        "host-time", compute_median(OURS, "added_cpu_ms"), compute_median(BASELINE, "added_cpu_ms"), "<= 0.3",
        unit="ms", of=BASELINE, n=rounds,
        note=f"First decile of the steps. Added to their mean: {means[0]:.1f} ms against {means[1]:.1f} ms.",
    )  # fmt: skip
    fields = {
        "CPU ms per step, first decile": "cpu_ms",
        "added": "added_cpu_ms",
        "mean": "mean_cpu_ms",
        "added to the mean": "added_mean_cpu_ms",
    }
    publish("step_host_time", samples, build_report(samples, fields), result, is_full_run=rounds == ROUNDS)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=("traffic", "host-time"), help="by default, both")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"for the host time; only {ROUNDS} is recorded")
    options = parser.parse_args()
    with check_out(BASELINE) as old:
        if options.part != "host-time":
            measure_traffic(old)
        if options.part != "traffic":
            measure_host_time(old, options.rounds)


if __name__ == "__main__":
    main()
