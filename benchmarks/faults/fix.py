"""`fix_to_step`: the time from submitting a corrected script to its first new step, on disttrain and on JobSet."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from benchmarks.faults import injection, jobs
from benchmarks.faults.cases import Case
from benchmarks.faults.rivals import JobSet, install_jobset
from benchmarks.faults.runner import OUTPUT
from benchmarks.recovery import step_log
from benchmarks.scripts.cluster import create_namespace
from benchmarks.scripts.results import read_commit
from benchmarks.targets import record_target
from disttrain_contract import labels
from support.harness.cluster import Cluster, Wire, job

TRIALS = 5
MEGABYTES = 1000
SAVED_STEP = 3
"""As in the script."""
SCRIPT = Path(__file__).with_name("scripts") / "typo_script.py"


@dataclass(frozen=True)
class TypoJobSet(JobSet):
    """A JobSet that runs the script with torchrun."""

    megabytes: int = MEGABYTES

    def build_arguments(self, case: Case) -> tuple[str, ...]:
        return f"/code/{SCRIPT.name}", f"--megabytes={self.megabytes}", f"--steps={case.steps}"


def build_code(*, is_fixed: bool) -> Wire:
    """Return the ConfigMap with the script."""
    script = SCRIPT.read_text().replace("stpes", "steps") if is_fixed else SCRIPT.read_text()
    files = {SCRIPT.name: script, "step_log.py": Path(step_log.__file__).read_text()}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": files}


def time_first_step(cluster: Cluster, log: step_log.StepLog, began: int) -> float:
    """Return the seconds from `began`, a reading of the step log's clock, until both ranks have made the next step."""

    def list_records() -> list[step_log.StepRecord]:
        records = [record for record in log.refresh().records if record.at > began]
        assert all(record.step > SAVED_STEP for record in records), "the job has not continued from the saved step"
        first = [record for record in records if record.step == SAVED_STEP + 1]
        return first if len(first) >= 2 else []

    return (max(record.at for record in cluster.until("a new step", list_records, 600)) - began) / 1e9


def open_step_log(cluster: Cluster) -> step_log.StepLog:
    """Return the step log, once a pod has used its claim."""
    return step_log.StepLog(injection.find_volume_path(cluster, jobs.SHARED_CLAIM) / "steps.log")


def measure_update(megabytes: int) -> float:
    """Let a job run into the typo, and correct it with one `kubectl apply`."""
    with create_namespace("bench-fix") as cluster:
        name, case = cluster.namespace, Case(steps=SAVED_STEP + 1)
        manifest = job(
            name,
            workers=case.workers,
            source={"configMap": {"name": "code"}},
            command=["python", SCRIPT.name, f"--megabytes={megabytes}", f"--steps={case.steps}", "--output-dir=out"],
            recovery={"holdSeconds": 900, "snapshotEverySteps": SAVED_STEP},
            checkpoint={"volume": {"size": "10Gi"}},
            volumes=[volume for volume in jobs.VOLUMES if volume["name"] == jobs.SHARED_CLAIM],
            volumeMounts=[mount for mount in jobs.MOUNTS if mount["name"] == jobs.SHARED_CLAIM],
            template={"spec": jobs.build_spread({labels.JOB: name})},
        )
        cluster.apply(jobs.build_claim(jobs.SHARED_CLAIM, "16Mi"), build_code(is_fixed=False), manifest)
        log = open_step_log(cluster)
        cluster.job(name).wait_state("WaitingForFix", timeout=900)
        # The agents store the snapshot when the hold begins, which takes less time than anyone needs for a fix.
        for worker in range(case.workers):
            cluster.job(name).wait_logs(worker, "are stored on the volume")
        began = time.monotonic_ns()
        cluster.apply(build_code(is_fixed=True), manifest | {"spec": manifest["spec"] | {"revision": "fixed"}})
        seconds = time_first_step(cluster, log, began)
        cluster.kubectl("delete", "dtj,pods", "--all", timeout=180)
        return seconds


@contextmanager
def prepare_recreations(megabytes: int) -> Iterator[Callable[[], float]]:
    """Let a JobSet save the step before the typo. Yield a function that recreates it with the corrected script."""
    system = TypoJobSet(megabytes=megabytes)
    with install_jobset(OUTPUT / "jobset.log"), create_namespace("bench-fix-jobset") as cluster:
        cluster.apply(jobs.build_claim(jobs.SHARED_CLAIM, "16Mi"), build_code(is_fixed=False))
        train = system.submit(cluster, Case(steps=SAVED_STEP), ())
        log = open_step_log(cluster)
        train.wait_state("Succeeded", timeout=900)

        def measure_recreation() -> float:
            began = time.monotonic_ns()
            cluster.kubectl("delete", "jobset", train.name, "--cascade=foreground")
            cluster.apply(build_code(is_fixed=True))
            fixed = system.submit(cluster, Case(steps=SAVED_STEP + 1), ())
            seconds = time_first_step(cluster, log, began)
            fixed.wait_state("Succeeded", timeout=900)
            return seconds

        yield measure_recreation
        cluster.kubectl("delete", "jobset", train.name, "--cascade=foreground")


def main() -> None:
    """Measure the target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=TRIALS, help="only the default number is recorded")
    parser.add_argument("--megabytes", type=int, default=MEGABYTES, help="only the default size is recorded")
    options = parser.parse_args()
    commit = read_commit()
    OUTPUT.mkdir(parents=True, exist_ok=True)
    samples, rival = [], []
    with prepare_recreations(options.megabytes) as measure_recreation:
        for _ in range(options.trials):
            samples.append(measure_update(options.megabytes))
            rival.append(measure_recreation())
            print(f"update: {samples[-1]:.1f} s, new JobSet: {rival[-1]:.1f} s", flush=True)
    ours, baseline = (f"{median(each):.1f} s ({min(each):.1f} to {max(each):.1f})" for each in (samples, rival))
    ratio = median(samples) / median(rival)
    print(f"fix_to_step: {ratio:.3f}, {ours} against {baseline}")
    if (options.trials, options.megabytes) != (TRIALS, MEGABYTES):
        print("This was not a full run, so nothing was recorded.")
        return
    record_target(
        "fix_to_step",
        ratio,
        "<= 0.3",
        ours=ours,
        baseline=f"{baseline}, a new JobSet without a queue",
        n=TRIALS,
        commit=commit,
        command="make bench NAME=fix",
    )


if __name__ == "__main__":
    main()
