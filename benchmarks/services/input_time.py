"""Times the fetch of an input for four pods on one volume, against an init container with rclone in each pod."""

from __future__ import annotations

import argparse
import mmap
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.scripts.results import TargetResult, create_work_directory, record_result
from disttrain_contract import env
from disttrain_contract.artifacts import Artifact
from disttrain_contract.env import RunConfig, WorkerEnv

MEGABYTES, SMALL_FILES, BYTES_PER_SECOND, PODS = 2000, 20_000, 40e6, 4
POD = """
import os
from disttrain_contract.env import WorkerEnv
from disttrain_runtime.agent.preparation.job import prepare_job
prepare_job(WorkerEnv.from_env(os.environ), os.environ, lambda preparation: None)
"""


def measure(commands: Sequence[Sequence[str]], environment: Mapping[str, str], copies: Path, files: int) -> float:
    """Return the seconds until all commands have ended. They must leave this many files in `copies`."""
    os.sync()
    began = time.monotonic()
    codes = [process.wait() for process in [subprocess.Popen(command, env=environment) for command in commands]]
    seconds = time.monotonic() - began
    if any(codes) or len(list(copies.rglob("*.bin"))) != files:
        raise SystemExit(f"The fetch has failed with the exit codes {codes}.")
    shutil.rmtree(copies)
    return seconds


def compare(folder: Path, objects: Mapping[str, bytes | mmap.mmap]) -> tuple[float, float]:
    """Return the seconds of our fetch and of rclone's."""
    from support.harness.s3_server import install_programs
    from support.scenarios.service_faults import use_fake_bucket

    rclone = str(install_programs()["rclone"])
    copies = folder / "copies"
    worker = WorkerEnv(
        job="job", job_uid="uid", namespace="", pod_name="", pod_uid="", pod_ip="", node_name="", worker_index=0,
        workers=PODS, operator_url="", checkpoint_mount=str(copies),
        run=RunConfig(command=("true",), inputs=(Artifact(name="data", uri="s3://bucket/data"),)),
    )  # fmt: skip
    mounts = {env.INPUT_STORE: str(copies / "store"), env.INPUTS_DIR: str(copies / "links")}
    with use_fake_bucket(folder / "cloud") as bucket:
        bucket.objects.update(objects)
        bucket.bytes_per_second = BYTES_PER_SECOND
        ours = measure(
            [[sys.executable, "-c", POD]] * PODS, os.environ | worker.to_env() | mounts, copies, len(objects)
        )
        rival = [
            rclone, "--config=", "--s3-provider=Other", f"--s3-endpoint={bucket.env['AWS_ENDPOINT_URL']}",
            "--s3-access-key-id=dummy", "--s3-secret-access-key=dummy", "--use-server-modtime", "copy",
            ":s3:bucket/data",
        ]  # fmt: skip
        return ours, measure([[*rival, str(copies / str(pod))] for pod in range(PODS)], {}, copies, PODS * len(objects))


def main() -> None:
    """Run both comparisons, and record the result of a full run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=MEGABYTES)
    parser.add_argument("--files", type=int, default=SMALL_FILES)
    options = parser.parse_args()
    block = random.Random(0).randbytes(10**6)
    shard = mmap.mmap(-1, options.megabytes // 4 * len(block))
    for _ in range(options.megabytes // 4):
        shard.write(block)
    with create_work_directory() as folder:
        ours, rclone = compare(folder, {f"data/shard-{number}.bin": shard for number in range(4)})
        small = compare(folder, {f"data/{n % 20}/{n}.bin": block[n : n + 4096] for n in range(options.files)})
    print(f"{options.megabytes} MB: {ours:.1f} s, rclone {rclone:.1f} s, ratio {ours / rclone:.2f}")
    print(f"{options.files} files: {small[0]:.1f} s, rclone {small[1]:.1f} s, ratio {small[0] / small[1]:.2f}")
    if (options.megabytes, options.files) == (MEGABYTES, SMALL_FILES):
        result = TargetResult(
            value=ours / rclone,
            target="<= 0.5",
            met=ours / rclone <= 0.5,
            ours=f"{ours:.1f} s, and {small[0]:.1f} s for 20,000 small files",
            baseline=f"{rclone:.1f} s and {small[1]:.1f} s (rclone in each pod)",
            n=1,
            command="make bench NAME=input-fetch",
            note="Four files of 500 MB, or 20,000 of 4 KiB, from an imitation of S3 on loopback. Each pod is a "
            "process, and all share one disk and the cores with that server. Our time includes the listing and fsync. "
            "rclone has its default concurrency and does not call fsync.",
        )
        record_result("input_fetch_time", result)


if __name__ == "__main__":
    main()
