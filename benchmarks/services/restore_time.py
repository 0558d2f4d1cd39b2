"""Times the download of a checkpoint from a bucket that limits each connection, against one connection and rclone."""

from __future__ import annotations

import argparse
import mmap
import os
import random
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.scripts.results import TargetResult, create_work_directory, record_result
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.mirror import Mirror
from disttrain_runtime.checkpoint.remote.store import connect
from disttrain_runtime.checkpoint.sharing import CheckpointFile

MEGABYTES, BYTES_PER_SECOND, RESTORES = 2000, 40e6, 3
ONE_CONNECTION = """
import pathlib, sys, urllib.request
from disttrain_runtime.system.durable import CHUNK, write_file
response = urllib.request.urlopen(sys.argv[1])
write_file(pathlib.Path(sys.argv[2]), iter(lambda: response.read(CHUNK), b""))
"""


def measure(action: Callable[[], object]) -> float:
    """Return the seconds that a call takes."""
    began = time.monotonic()
    action()
    return time.monotonic() - began


def compare(folder: Path, megabytes: int) -> tuple[float, float, float]:
    """Return the seconds of our median restore, of one connection and of rclone."""
    from support.checkpoints import make_checkpoint_dir
    from support.harness.s3_server import install_programs
    from support.scenarios.service_faults import use_fake_bucket

    rclone = install_programs()["rclone"]
    job = make_checkpoint_dir(folder / "job")
    job.commit(1, {"weights.bin": CheckpointFile([random.Random(0).randbytes(10**6)] * megabytes)}, framework="other")
    RemoteCheckpoints(connect(f"file://{folder}/bucket/job"), job.fence).copy(job.volume, 1, 1)
    shutil.rmtree(job.volume.job_dir)

    def restore(name: str) -> None:
        target = make_checkpoint_dir(folder / "copy" / name)
        mirror = Mirror("s3://bucket/job", target.volume.job_dir, 1)
        response = mirror.fetch(target.fence, target.expected, ())
        mirror.close()
        if response.step != 1:
            raise SystemExit(f"The restore has failed: {response}")

    with use_fake_bucket(folder / "cloud") as bucket:
        for path in filter(Path.is_file, (folder / "bucket").rglob("*")):
            with path.open("rb") as file:
                data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            bucket.objects[str(path.relative_to(folder / "bucket"))] = data
        bucket.bytes_per_second = BYTES_PER_SECOND
        key, endpoint = (
            next(key for key in bucket.objects if key.endswith("weights.bin")),
            bucket.env["AWS_ENDPOINT_URL"],
        )
        copy = str(folder / "copy" / "weights.bin")
        single = [sys.executable, "-c", ONE_CONNECTION, f"{endpoint}/bucket/{key}", copy]
        options = ["--s3-provider=Other", f"--s3-endpoint={endpoint}", "--s3-access-key-id=dummy"]
        rival = [rclone, "--config=", *options, "--s3-secret-access-key=dummy", "copyto", f":s3:bucket/{key}", copy]
        actions = [partial(restore, str(number)) for number in range(RESTORES)]
        actions += [partial(subprocess.run, single, check=True), partial(subprocess.run, rival, check=True, env={})]
        seconds = []
        for action in actions:
            (folder / "copy").mkdir()
            os.sync()
            seconds.append(measure(action))
            shutil.rmtree(folder / "copy")
    return statistics.median(seconds[:RESTORES]), seconds[-2], seconds[-1]


def main() -> None:
    """Run the comparison, and record the result of a full run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=MEGABYTES)
    megabytes = parser.parse_args().megabytes
    with create_work_directory() as folder:
        ours, single, rclone = compare(folder, megabytes)
    print(f"restore {ours:.1f} s, one connection {single:.1f} s, rclone {rclone:.1f} s: ratio {ours / single:.2f}")
    if megabytes == MEGABYTES:
        result = TargetResult(
            value=ours / single,
            target="<= 0.25",
            met=ours / single <= 0.25,
            ours=f"{ours:.1f} s",
            baseline=f"{single:.1f} s (one connection), {rclone:.1f} s (rclone with its defaults)",
            n=RESTORES,
            command="make bench NAME=bucket-restore",
            note="One file of 2 GB from an imitation of S3 on loopback, with 40 MB/s for each connection. Our time "
            "includes the start of the mirror process, the digest and the commit to the disk.",
        )
        record_result("bucket_restore_time", result)


if __name__ == "__main__":
    main()
