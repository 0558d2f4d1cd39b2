"""`bucket_run_time`: the wall time of a Trainer script with ten checkpoints of 100 MB, on a bucket and on a volume.

Two workers train on the local two-node cluster. The time is that of the whole `disttrain run` command, which ends only
when the result is stored. The bucket is a SeaweedFS server on the host's end of the cluster's network.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import statistics
import subprocess
import time
from pathlib import Path

from benchmarks.recovery.step_log import StepRecord
from benchmarks.report import Report
from benchmarks.scripts.cluster import FILES, create_namespace, delete_jobs
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from benchmarks.startup.samples import DISTTRAIN, Sample, list_seconds, run_command
from dev import access
from dev.cluster import addresses
from tests.support.harness.cluster import Cluster
from tests.support.harness.s3_server import BUCKET, S3Server

ARMS = ("volume", "bucket")
MEGABYTES = 100
CHECKPOINTS = 10
EVERY_STEPS = 20
PAIRS = 3
LIMIT = 1.25
COMMAND = "make bench NAME=bucket-run-time"
RECEIVED_BYTES = Path("/sys/class/net") / addresses.HOST_LINK / "statistics/rx_bytes"
COLUMNS = {
    "seconds": "whole run, s",
    "start_seconds": "until the first step, s",
    "interval_seconds": "between checkpoints, s",
    "end_seconds": "after the last step, s",
    "stored_megabytes": "stored at the end, MB",
    "sent_megabytes": "sent out of the cluster, MB",
}


def measure_stored_bytes(cluster: Cluster, server: S3Server, name: str) -> int:
    """Return the size of the job's claim, in which hard links count once, or of its objects if it has no claim."""
    if claims := cluster.list("pvc"):
        path = cluster.kubectl("get", "pv", claims[0]["spec"]["volumeName"], "-o=jsonpath={.spec.hostPath.path}").stdout
        return int(subprocess.check_output(["du", "--summarize", "--bytes", path]).split()[0])
    command = server.build_rclone_command("size", "--json", f":s3:{BUCKET}/{cluster.namespace}/{name}")
    return int(json.loads(subprocess.check_output(command, env={}))["bytes"])


def measure_run(cluster: Cluster, server: S3Server, project: Path, arm: str, index: int, every_steps: int) -> Sample:
    """Run the script once. Raises SystemExit if the job has a fault."""
    environment = access.environment()
    name = f"run-{arm}-{index}"
    steps = CHECKPOINTS * every_steps
    variables = {"MEGABYTES": MEGABYTES, "STEPS": steps, "EVERY_STEPS": every_steps, "STEP_LOG": "/dev/stdout"}
    command = [
        *DISTTRAIN, "run", f"--namespace={cluster.namespace}", f"--name={name}", "--workers=2",
        f"--image={access.image('stock', environment)}",
        *(f"--env=BENCH_{key}={value}" for key, value in variables.items()),
        *([f"--storage=s3://{BUCKET}", "--secret=bucket"] if arm != "volume" else []),
        "--", "python", "train.py",
    ]  # fmt: skip
    received = int(RECEIVED_BYTES.read_text())
    began = time.monotonic_ns()  # The nodes of the local cluster share this clock.
    output = run_command(command, project, environment)
    ended = time.monotonic_ns()
    records = [StepRecord.parse(line) for line in re.findall(r"\d+ 0 2 \d+ \d+ - 0", output)]
    if len(records) != steps or cluster.job(name).status["incarnation"] != 1:
        raise SystemExit(f"{name} did not train {steps} steps without a recovery:\n{output}")
    sample = {
        "arm": arm,
        "round": index,
        "seconds": (ended - began) / 1e9,
        "start_seconds": (records[0].at - began) / 1e9,
        "interval_seconds": (records[-1].at - records[every_steps - 1].at) / 1e9 / (CHECKPOINTS - 1),
        "end_seconds": (ended - records[-1].at) / 1e9,
        "sent_megabytes": (int(RECEIVED_BYTES.read_text()) - received) / 1e6,
        "stored_megabytes": measure_stored_bytes(cluster, server, name) / 1e6,
    }
    delete_jobs(cluster)
    return sample


def collect_samples(pairs: int, every_steps: int) -> list[Sample]:
    """Run the pairs, in which the side that starts alternates."""
    samples = []
    with (
        create_namespace("bench-bucket") as cluster,
        create_work_directory() as folder,
        S3Server(folder, addresses.HOST) as server,
    ):
        cluster.apply(server.build_secret("bucket"))
        project = folder / "project"
        for file in FILES[1:]:
            (project / file).parent.mkdir(parents=True)
            shutil.copy(access.REPOSITORY / file, project / file)
        shutil.copy(access.REPOSITORY / FILES[0], project / "train.py")
        for index in range(pairs):
            for arm in ARMS if index % 2 == 0 else reversed(ARMS):
                samples.append(measure_run(cluster, server, project, arm, index, every_steps))
                print(samples[-1], flush=True)
    return samples


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"only {PAIRS} is recorded")
    parser.add_argument("--every-steps", type=int, default=EVERY_STEPS, help=f"only {EVERY_STEPS} is recorded")
    options = parser.parse_args()
    samples = collect_samples(options.pairs, options.every_steps)
    groups = {arm: list_seconds(samples, arm) for arm in ARMS}
    medians = {
        arm: {key: statistics.median(sample[key] for sample in samples if sample["arm"] == arm) for key in COLUMNS}
        for arm in ARMS
    }
    bucket = medians["bucket"]
    volume = medians["volume"]
    ratio = statistics.median(a / b for a, b in zip(groups["bucket"], groups["volume"], strict=True))
    result = TargetResult(
        value=ratio,
        target=f"<= {LIMIT}",
        met=ratio <= LIMIT,
        ours=f"{bucket['seconds']:.1f} s",
        baseline=f"{volume['seconds']:.1f} s (volume)",
        n=options.pairs,
        note=f"Checkpoints were {bucket['interval_seconds']:.1f} s apart with the bucket and "
        f"{volume['interval_seconds']:.1f} s with the volume. {bucket['sent_megabytes']:.0f} MB were uploaded. The "
        f"bucket kept {bucket['stored_megabytes']:.0f} MB and the volume {volume['stored_megabytes']:.0f} MB. The "
        "server shares the workers' cores.",
        command=COMMAND,
    )
    rows = [[arm, *(f"{value:.1f}" for value in medians[arm].values())] for arm in medians]
    report = Report(columns=("storage", *COLUMNS.values()), rows=rows, groups=groups, label="seconds for the whole run")
    is_full_run = (options.pairs, options.every_steps) == (PAIRS, EVERY_STEPS)
    publish("bucket_run_time", samples, report, result, is_full_run=is_full_run)


if __name__ == "__main__":
    main()
