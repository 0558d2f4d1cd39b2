"""`drain_pause`: the longest time between two steps of a Trainer script while a drain moves one of two workers.

It measures the operator that is installed on the local two-node cluster, so it runs twice:

    make bench-drain-pause OPTIONS="--save /tmp/old.json"      # after `make install NODES=2` in a checkout of 8e519496
    make bench-drain-pause OPTIONS="--baseline /tmp/old.json"  # after `make install NODES=2` in this checkout
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from benchmarks.recovery.step_log import StepRecord
from benchmarks.scripts.results import TargetResult, publish
from benchmarks.startup.samples import Sample, build_report, list_seconds, run_command
from dev import access
from disttrain_contract import labels
from disttrain_contract.names import CONTAINER
from disttrain_contract.paths import CHECKPOINT_MOUNT

OURS = "disttrain"
BASELINE = "8e519496"
ROUNDS = 7
LIMIT = 0.2
NAMESPACE = "bench-drain"
STEP_LOG = "/dev/shm/steps"
FILES = ("benchmarks/scripts/trainer_script.py", "benchmarks/scripts/workload.py", "benchmarks/recovery/step_log.py")


def run_kubectl(*arguments: str) -> str:
    """Run kubectl in the benchmark's namespace and return its output."""
    return run_command(["kubectl", "-n", NAMESPACE, *arguments], access.REPOSITORY, access.environment())


def submit_job(name: str) -> None:
    """Create a job with the default grace period and no standby."""
    environment = access.environment()
    items = [{"key": Path(file).name, "path": file} for file in FILES]
    variables = {"PYTHONPATH": "/code", "BENCH_STEP_LOG": STEP_LOG, "BENCH_FOLDER": f"{CHECKPOINT_MOUNT}/{name}"}
    spec = {
        "image": access.image("stock", environment),
        "workers": 2,
        "command": ["python", f"/code/{FILES[0]}"],
        "env": [{"name": key, "value": value} for key, value in variables.items()],
        "checkpoint": {"volume": {"size": "1Gi"}},
        "volumes": [{"name": "code", "configMap": {"name": "code", "items": items}}],
        "volumeMounts": [{"name": "code", "mountPath": "/code"}],
    }
    job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": name}, "spec": spec}
    access.run(["kubectl", "-n", NAMESPACE, "create", "-f", "-"], environment, quiet=True, text=json.dumps(job))


def measure_drain(name: str) -> Sample:
    """Drain worker 1 of a new job, and read the pause and the repeated steps from the step log of worker 0."""
    submit_job(name)
    run_kubectl("wait", f"dtj/{name}", "--for=jsonpath={.status.checkpoint.lastCommitted.step}", "--timeout=170s")
    node = run_kubectl("get", f"pod/{name}-1", "-o", "jsonpath={.spec.nodeName}")
    began = time.monotonic_ns()  # The nodes of the local cluster share this clock.
    try:
        selector = f"{labels.JOB}={name},{labels.WORKER_INDEX}=1"
        run_kubectl("drain", node, "--delete-emptydir-data", f"--pod-selector={selector}")
        run_kubectl("wait", f"dtj/{name}", "--for=jsonpath={.status.recovery.last.recoverSeconds}", "--timeout=170s")
    finally:
        run_kubectl("uncordon", node)
    log = run_kubectl("exec", f"{name}-0", "-c", CONTAINER, "--", "cat", STEP_LOG)
    pairs = [(a, b) for a, b in pairwise(map(StepRecord.parse, log.splitlines())) if b.at > began]
    run_kubectl("delete", "dtj,pods,pvc", "--all")
    return {"seconds": max(b.at - a.at for a, b in pairs) / 1e9, "lost": sum(a.step + 1 - b.step for a, b in pairs)}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"only {ROUNDS} is recorded")
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--save", type=Path, help="measure the baseline and write it to this file")
    mode.add_argument("--baseline", type=Path, help="compare with the baseline in this file")
    options = parser.parse_args()
    samples = json.loads(options.baseline.read_text()) if options.baseline else []
    run_kubectl("create", "namespace", NAMESPACE)
    try:
        run_kubectl("create", "configmap", "code", *(f"--from-file={file}" for file in FILES))
        for index in range(options.rounds):
            samples.append({"arm": BASELINE if options.save else OURS, "round": index, **measure_drain(f"job{index}")})
            print(samples[-1], flush=True)
    finally:
        run_kubectl("delete", "namespace", NAMESPACE)
    if options.save:
        options.save.write_text(json.dumps(samples))
        return
    ours = statistics.median(list_seconds(samples, OURS))
    baseline = statistics.median(list_seconds(samples, BASELINE))
    lost = sum(sample["lost"] for sample in samples if sample["arm"] == OURS)
    result = TargetResult(
        value=ours / baseline,
        target=f"<= {LIMIT}",
        met=ours / baseline <= LIMIT and not lost,
        ours=f"{ours:.1f} s",
        baseline=f"{baseline:.1f} s ({BASELINE})",
        n=options.rounds,
        note=f"Steps lost: {lost}. The two versions ran one after the other.",
        command="make bench-drain-pause",
    )
    report = replace(build_report(samples), label="longest time between two steps, in seconds")
    publish("drain_pause", samples, report, result, is_full_run=options.rounds == ROUNDS and len(samples) == 2 * ROUNDS)


if __name__ == "__main__":
    main()
