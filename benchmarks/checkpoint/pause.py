"""`checkpoint_pause`: how long an FSDP2 loop on two workers waits for a periodic checkpoint, against version 0.3.0.

One sample is the sum of the script's waits between its iterations, from one checkpoint to the next. It therefore
includes the snapshot and the later commit. The first checkpoint of each job is left out, as it allocates memory.
"""

from __future__ import annotations

import argparse
import json
import shutil
from contextlib import redirect_stdout
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import checkout
from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.targets import is_met
from dev.access import REPOSITORY
from tests.support.harness.local_run import LocalRun

OURS, BASELINE = "disttrain", "123cfcef"
TARGET = "<= 0.25"
MEGABYTES, PAIRS, SAVES, EVERY_STEPS = 1000, 2, 3, 4
_TIMEOUT_SECONDS = 600


def measure(folder: Path, source: Path, megabytes: int, saves: int) -> list[dict[str, Any]]:
    """Run one job, and return a sample for each checkpoint after the first."""
    folder.mkdir()
    script = shutil.copy(Path(__file__).with_name("pause_script.py"), folder)
    steps = range(2 * EVERY_STEPS, (saves + 2) * EVERY_STEPS, EVERY_STEPS)
    command = ["python", str(script), str(folder / "log"), str(megabytes), str(steps.stop)]
    options: dict[str, Any] = {
        "env": {"PYTHONPATH": checkout.build_environment(source)["PYTHONPATH"]},
        "checkpoint": {"everySteps": EVERY_STEPS, "keep": saves + 1, "volume": {"size": "16Gi"}},
        "recovery": {"resumeLoops": True, "snapshotEverySteps": None, "spares": False},
    }
    with redirect_stdout(None), LocalRun(folder, command, workers=2, **options) as run:
        run.process.wait(_TIMEOUT_SECONDS)
        status = run.wait()["status"]
    saved = {int(path.name.removeprefix("step-")) for path in run.job_dir.glob("checkpoints/call-*/step-*")}
    if (status["state"], status["incarnation"]) != ("Succeeded", 1) or not saved.issuperset(steps):
        raise SystemExit(f"The job has failed, has restarted or has saved only the steps {saved}:\n{run.log[-3000:]}")
    logs = [json.loads(path.read_text()) for path in sorted(folder.glob("log-*"))]
    shutil.rmtree(run.job_dir)
    return [
        {
            "pause": sum(max(x["starts"][i] - x["ends"][i - 1] for x in logs) for i in range(step, step + EVERY_STEPS)),
            "interval": logs[0]["ends"][step + EVERY_STEPS - 1] - logs[0]["ends"][step - 1],
            "digests": [log["digest"][:16] for log in logs],
        }
        for step in steps
    ]


def compare_pauses(megabytes: int, pairs: int, saves: int) -> None:
    """Measure and publish the ratio of the median pauses."""
    samples = []
    with create_work_directory() as directory, checkout.check_out(BASELINE) as old:
        for pair in range(pairs):
            for arm, source in [(OURS, REPOSITORY), (BASELINE, old)][:: -1 if pair % 2 else 1]:
                samples += [{"arm": arm, **x} for x in measure(directory / f"{arm}-{pair}", source, megabytes, saves)]
                print(f"pair {pair}: {arm} {[round(x['pause'], 3) for x in samples[-saves:]]}", flush=True)
                if samples[-1]["digests"] != samples[0]["digests"]:
                    raise SystemExit(f"The runs in {directory} have ended with different weights.")
    groups = {arm: [x["pause"] for x in samples if x["arm"] == arm] for arm in (OURS, BASELINE)}
    ours, baseline = (median(x["interval"] for x in samples if x["arm"] == arm) for arm in groups)
    ratio = median(groups[OURS]) / median(groups[BASELINE])
    result = TargetResult(
        value=ratio,
        target=TARGET,
        met=is_met(ratio, TARGET),
        ours=f"{median(groups[OURS]):.2f} s",
        baseline=f"{median(groups[BASELINE]):.2f} s ({BASELINE})",
        n=pairs * saves,
        note=f"{pairs} jobs each. A checkpoint and {EVERY_STEPS} steps took {ours:.1f} s, against {baseline:.1f} s.",
        command="make bench NAME=checkpoint-pause",
    )
    rows = [[arm, *(f"{f(times):.3f}" for f in (median, min, max))] for arm, times in groups.items()]
    columns = ("system", "p50 (s)", "shortest", "longest")
    report = Report(columns=columns, rows=rows, groups=groups, label="pause in seconds")
    is_full_run = (megabytes, pairs, saves) == (MEGABYTES, PAIRS, SAVES)
    publish("checkpoint_pause", samples, report, result, is_full_run=is_full_run)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Only a run with the default sizes is recorded.")
    parser.add_argument("--megabytes", type=int, default=MEGABYTES, help="the weights and the optimizer state")
    parser.add_argument("--pairs", type=int, default=PAIRS, help="jobs per commit")
    parser.add_argument("--saves", type=int, default=SAVES, help="measured checkpoints per job")
    compare_pauses(**vars(parser.parse_args()))


if __name__ == "__main__":
    main()
