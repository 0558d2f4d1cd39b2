"""Counts wrong and missing `InputBound` warnings in local runs of 20 generated scripts and of the examples.

A generated script knows its share of waiting, and its warning must have that share and the slow line, or the number of
loader workers. An example is judged by the step times in its status. Each run replaces its own entry of
results/input_wait.json, so the parts may be measured separately. The scripts sleep and bear load, but the examples need
an idle machine.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from statistics import median_low
from typing import Any

import yaml

from benchmarks.checkout import build_environment
from benchmarks.input_wait.scripts import SLOW_LINE, Pattern, Script, generate_scripts
from benchmarks.targets import TARGETS, record_target
from dev.access import REPOSITORY
from disttrain.local.directory import read_events, read_job

RESULTS = TARGETS.with_name("input_wait.json")
EXAMPLES = ("ddp", "digits", "fsdp", "language", "lightning", "pipeline", "speech", "text")
"""The examples with a job file that download nothing."""
EXAMPLE_SECONDS, SCRIPT_SECONDS = 120.0, 400.0
SHARE_TOLERANCE = 0.1

Result = dict[str, Any]


def run_job(folder: Path, spec: dict[str, Any], seconds: float) -> tuple[list[str], dict[str, Any]]:
    """Run a job for at most `seconds`, and return the messages of its warnings and its last status."""
    job = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": {"name": "job"}, "spec": spec}
    (folder / "job.json").write_text(json.dumps(job))
    environment = build_environment(REPOSITORY)
    environment["PYTHONPATH"] += f"{os.pathsep}{REPOSITORY / 'examples'}"
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    command = [sys.executable, "-m", "disttrain.cli.main", "run", "--local", "-f", "job.json", "--output-dir", "run"]
    with (folder / "log").open("w") as log:
        run = subprocess.Popen(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            run.wait(seconds)
        except subprocess.TimeoutExpired:
            run.terminate()
            run.wait()
    status = (read_job(folder / "run") or {}).get("status", {})
    if run.returncode not in (0, 143) or not status.get("progress"):
        raise SystemExit(f"A job has not trained:\n{(folder / 'log').read_text()[-3000:]}")
    return [event["message"] for event in read_events(folder / "run") if event["reason"] == "InputBound"], status


def judge_script(script: Script, warnings: list[str]) -> str:
    """Return "right", "missing" or "wrong"."""
    if not script.is_input_bound:
        return "wrong" if warnings else "right"
    if not warnings:
        return "missing"
    line = next(n for n, text in enumerate(script.build_source().splitlines(), 1) if SLOW_LINE in text)
    cause = f"a step, at train.py:{line} in __getitem__"
    if script.pattern is Pattern.WORKERS:
        cause = "has 2 workers"
    share = int(re.findall(r"(\d+)% of a step", warnings[0])[0]) / 100
    return "right" if cause in warnings[0] and abs(share - script.share) <= SHARE_TOLERANCE else "wrong"


def measure_script(script: Script) -> Result:
    """Run one generated script to its end."""
    spec = {"image": "local", "command": ["python", "train.py"], "processesPerWorker": script.ranks}
    spec |= {"checkpoint": {"volume": {"size": "1Gi"}}, "recovery": {"resumeLoops": script.resumes_loops}}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(script.build_source())
        warnings, status = run_job(Path(folder), spec, SCRIPT_SECONDS)
    if status["state"] != "Succeeded":
        raise SystemExit(f"The script {script.name} has not finished: {status['state']}")
    return asdict(script) | {"warnings": warnings, "verdict": judge_script(script, warnings)}


def measure_example(name: str) -> Result:
    """Run one example. Between a quarter and a half of a step, and in a short run, either result is right."""
    text = (REPOSITORY / "examples" / name / "job.yaml").read_text().replace("/workspace/", f"{REPOSITORY}/")
    # The development environment has the packages but no pip, so pip would change the machine's own Python.
    text = re.sub(r"pip install [^&]*&&", "", text)
    spec = next(each for each in yaml.safe_load_all(text) if each["kind"] == "DistTrainJob")["spec"]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "examples").symlink_to(REPOSITORY / "examples")  # A command may be relative to the repository.
        warnings, status = run_job(Path(folder), spec, EXAMPLE_SECONDS)
    rows = status["progress"]["stepTimes"]
    share = median_low(r["dataSeconds"] / (r["dataSeconds"] + r["computeSeconds"] + r["waitSeconds"]) for r in rows)
    seconds = status["goodput"].get("productiveSeconds", 0)
    verdict = "right"
    if warnings and share < 0.25:
        verdict = "wrong"
    elif not warnings and share > 0.5 and share * seconds > 30:
        verdict = "missing"
    return {"name": name, "share": round(share, 2), "seconds": seconds, "warnings": warnings, "verdict": verdict}


def store(result: Result) -> None:
    """Print a result, and replace the stored one of its name."""
    print(f"{result['name']:18} share {result['share']:.2f}  {result['verdict']}  {result['warnings'][:1]}", flush=True)
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    results[result["name"]] = result | {"load": round(os.getloadavg()[0], 1)}
    RESULTS.write_text(json.dumps(dict(sorted(results.items())), indent=1) + "\n")


def record(scripts: list[Script]) -> None:
    """Record the target once every script has a result. Its text says how many examples have one."""
    results = json.loads(RESULTS.read_text())
    if not all(script.name in results for script in scripts):
        return
    mistakes = sum(result["verdict"] != "right" for result in results.values())
    examples = f"{sum(name in results for name in EXAMPLES)} of {len(EXAMPLES)} examples measured"
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=REPOSITORY, text=True).strip()
    ours = f"{mistakes} of {len(results)} ({len(scripts)} generated scripts, {examples})"
    details = {"ours": ours, "baseline": "the known share", "n": len(results), "commit": commit}
    record_target("false_input_warnings", mistakes, "<= 0", **details, command="make bench NAME=input-wait")


def main() -> None:
    """Measure the selected scripts and examples."""
    scripts = generate_scripts()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help='"scripts", "examples", or single ones such as 03 or ddp')
    parser.add_argument("--parallel", type=int, default=5, help="the number of scripts that run at once")
    parser.add_argument("--no-record", action="store_true", help="leave the target and the tables as they are")
    options = parser.parse_args()
    names = set(options.names or ("scripts", "examples"))
    if unknown := names - {"scripts", "examples", *EXAMPLES, *(script.name[:2] for script in scripts)}:
        parser.error(f"there is no script or example named {', '.join(sorted(unknown))}")
    start = time.monotonic()
    with ThreadPoolExecutor(options.parallel) as pool:
        for result in pool.map(measure_script, [each for each in scripts if names & {"scripts", each.name[:2]}]):
            store(result)
    for name in EXAMPLES:
        if names & {"examples", name}:
            store(measure_example(name))
    print(f"This took {time.monotonic() - start:.0f} s.")
    if not options.no_record:
        record(scripts)


if __name__ == "__main__":
    main()
