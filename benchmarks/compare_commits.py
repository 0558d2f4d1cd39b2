"""Compare final weights, step time and recovery time with those of an older commit, in one interleaved run.

Both sides use this Python environment and the same workload. Asynchronous strategies depend on timing, so their weights
are not compared.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.targets import record_target

HERE = Path(__file__).parent
RESULTS = HERE / "results" / "compare_commits.json"
SIDES = ("ours", "baseline")

_PIPELINE = {"stages": 2, "microbatches": 4, "split": ["3"]}
_PRIVACY = {"noise_multiplier": 0.5, "max_grad_norm": 1.0, "delta": 1e-5}
STRATEGIES: dict[str, tuple[int, dict[str, Any]]] = {
    "all-reduce": (2, {}),
    "accumulate-clip": (2, {"accumulate": 2, "max_grad_norm": 0.5}),
    "fp16-gradients": (2, {"compression": {"method": "fp16"}}),
    "power-sgd": (2, {"compression": {"method": "powerSGD", "rank": 2}}),
    "top-k": (2, {"compression": {"method": "topK", "ratio": 0.1}}),
    "sign": (2, {"compression": {"method": "sign"}}),
    "fsdp": (2, {"parallelism": {"shard": "full"}}),
    "tensor": (2, {"parallelism": {"tensor": 2}}),
    "pipeline": (2, {"parallelism": _PIPELINE}),
    "pipeline-data": (4, {"parallelism": _PIPELINE}),
    "parameter-server": (2, {"synchronization": {"method": "parameterServer"}}),
    "model-averaging": (2, {"synchronization": {"method": "modelAveraging", "every_steps": 10}}),
    "diloco": (2, {"synchronization": {"method": "diLoCo", "every_steps": 10}}),
    "round-robin": (2, {"synchronization": {"method": "roundRobin", "every_steps": 5}}),
    "gossip": (2, {"synchronization": {"method": "gossip"}}),
    "async-ring": (2, {"synchronization": {"method": "asyncRing"}}),
    "dp-sgd": (2, {"privacy": _PRIVACY}),
}
"""World size and strategy of each row."""
ASYNCHRONOUS = ("async-ring",)


def build_environment(checkout: Path) -> dict[str, str]:
    """Return an environment in which Python imports disttrain from the checkout."""
    path = os.pathsep.join(str(checkout / root) for root in ("", "operator", "trainer_image"))
    return {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


@contextmanager
def check_out(commit: str) -> Iterator[Path]:
    """Extract the files of a commit into a temporary directory."""
    with tempfile.TemporaryDirectory() as directory:
        archive = subprocess.check_output(["git", "archive", commit], cwd=HERE.parent)
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        yield Path(directory)


@contextmanager
def start_runner(checkout: Path) -> Iterator[subprocess.Popen[str]]:
    """Start the process that runs training jobs with the checkout's runtime."""
    with subprocess.Popen(
        [sys.executable, HERE / "compare_commits_ranks.py"],
        env=build_environment(checkout) | {"GLOO_SOCKET_IFNAME": "lo"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as runner:
        yield runner


def train(runner: subprocess.Popen[str], name: str) -> dict[str, Any]:
    """Train one strategy and return its `step_seconds` and `digest`."""
    world_size, strategy = STRATEGIES[name]
    print(json.dumps({"strategy": strategy, "world_size": world_size}), file=runner.stdin, flush=True)
    result = json.loads(runner.stdout.readline())
    if "error" in result:
        raise SystemExit(f"{name} failed:\n{result['error']}")
    return result


def order_sides(pair: int) -> Sequence[str]:
    """Alternate which side runs first."""
    return SIDES[::-1] if pair % 2 else SIDES


def measure_strategies(checkouts: Mapping[str, Path], names: Sequence[str], pairs: int) -> dict[str, Any]:
    """Train each strategy `pairs` times on both sides and print one row per strategy."""
    rows = {}
    with ExitStack() as stack:
        runners = {side: stack.enter_context(start_runner(checkout)) for side, checkout in checkouts.items()}
        for name in names:
            runs: dict[str, list[dict[str, Any]]] = {side: [] for side in SIDES}
            for pair in range(pairs):
                for side in order_sides(pair):
                    runs[side].append(train(runners[side], name))
            seconds = {side: [run["step_seconds"] for run in runs[side]] for side in SIDES}
            digests = {side: sorted({run["digest"] for run in runs[side]}) for side in SIDES}
            ratio = statistics.median(a / b for a, b in zip(*seconds.values(), strict=True))
            same = None if name in ASYNCHRONOUS else digests["ours"] == digests["baseline"]
            rows[name] = {"ratio": ratio, "same_weights": same, "digests": digests, "step_seconds": seconds}
            ours, baseline = (1000 * statistics.median(seconds[side]) for side in SIDES)
            print(f"{name:18} {ours:6.2f} ms / {baseline:6.2f} ms = {ratio:.3f}  same weights: {same}", flush=True)
    return rows


def measure_recovery(checkouts: Mapping[str, Path], pairs: int) -> dict[str, list[float]]:
    """Return each side's seconds from SIGKILL to the next new step, with 40 MB of state and four kills per pair."""
    seconds: dict[str, list[float]] = {side: [] for side in SIDES}
    options = ["--sizes", "40", "--arms", "disttrain", "--trials", "2", "--rounds", "1"]
    for pair in range(pairs):
        for side in order_sides(pair):
            with tempfile.TemporaryDirectory() as out:
                command = [sys.executable, "-m", "benchmarks.recovery", *options, "--out", out]
                subprocess.run(command, cwd=checkouts[side], env=build_environment(checkouts[side]), check=True)
                samples = json.loads(Path(out, "recovery.json").read_text())["samples"]
            seconds[side] += [sample["new_at"] for sample in samples]
    return seconds


def record_results(strategies: Mapping[str, Any], recovery: Mapping[str, list[float]], baseline: str) -> None:
    """Write the raw results and update the two targets."""
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=HERE, text=True).strip()
    results = {"commit": commit, "baseline": baseline, "strategies": strategies, "recovery_seconds": recovery}
    RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    source = {"commit": commit, "command": f"make bench-compare BASELINE={baseline}"}
    ratios = {name: row["ratio"] for name, row in strategies.items()}
    slowest = max(ratios, key=ratios.get)
    all_reduce = strategies["all-reduce"]["step_seconds"]
    record_target(
        "redesign_step_time",
        statistics.median(ratios.values()),
        "<= 1.03",
        ours=f"{1000 * statistics.median(all_reduce['ours']):.1f} ms (all-reduce)",
        baseline=f"{1000 * statistics.median(all_reduce['baseline']):.1f} ms ({baseline})",
        n=len(all_reduce["ours"]),
        note=f"Median of {len(ratios)} strategies on a CPU. The highest ratio is {ratios[slowest]:.2f} ({slowest}).",
        **source,
    )
    ours, before = (statistics.median(recovery[side]) for side in SIDES)
    record_target(
        "redesign_recovery",
        ours / before,
        "<= 1.1",
        ours=f"{ours:.2f} s",
        baseline=f"{before:.2f} s ({baseline})",
        n=len(recovery["ours"]),
        note="SIGKILL to the next new step, 40 MB of state, simulated kubelet.",
        **source,
    )


def main() -> None:
    """Run the comparison."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compare_commits", description=__doc__)
    parser.add_argument("baseline", help="the commit to compare with")
    parser.add_argument("--checkout", type=Path, default=HERE.parent, help="the tree to measure (default: this one)")
    parser.add_argument("--pairs", type=int, default=10, help="runs of each strategy on each side")
    parser.add_argument("--only", nargs="+", choices=STRATEGIES, help="print only these rows and record nothing")
    options = parser.parse_args()
    with check_out(options.baseline) as baseline:
        checkouts = {"ours": options.checkout.resolve(), "baseline": baseline}
        strategies = measure_strategies(checkouts, options.only or list(STRATEGIES), options.pairs)
        if not options.only:
            record_results(strategies, measure_recovery(checkouts, pairs=5), options.baseline)


if __name__ == "__main__":
    main()
