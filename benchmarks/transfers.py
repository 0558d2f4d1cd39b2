"""`transfer_time`: a large file and many small ones, to and from a job's volume, against `kubectl cp`.

Both tools use the same running pod, which is the SDK's own, and take turns. Each copy is made anew and compared
with its source. kubectl's time includes its start, and ours includes the digests and the flush to the disk. The upload
of `disttrain run`, which also selects and packs the files, is printed beside them.
"""

from __future__ import annotations

import argparse
import filecmp
import os
import random
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.scripts.cluster import create_namespace
from benchmarks.scripts.results import read_commit
from benchmarks.targets import record_target
from disttrain.sdk import Client
from disttrain.sdk.run.archive import pack_files
from disttrain.sdk.run.files import select_files
from disttrain.sdk.volume import upload
from disttrain.sdk.volume.access import Volume
from disttrain.sdk.volume.files import JobFiles
from disttrain.sdk.volume.manifest import COMPONENT
from disttrain_contract import labels
from support.harness.cluster import Cluster

JOB = "transfers"
TRIALS, LARGE_MEGABYTES, SMALL_FILES = 5, 300, 5000


def write_inputs(folder: Path) -> list[Path]:
    """Write one file that is as incompressible as weights, and a tree of text files of 0.2 to 8 kB."""
    rng = random.Random(0)
    (folder / "large").mkdir()
    with (folder / "large/model.bin").open("wb") as file:
        for _ in range(LARGE_MEGABYTES):
            file.write(rng.randbytes(10**6))
    words = ["".join(rng.choices("abcdefghijklmnop", k=7)) for _ in range(3000)]
    for number in range(SMALL_FILES):
        path = folder / f"small/{number % 50}/{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(" ".join(rng.choices(words, k=rng.randrange(25, 1000))))
    return [folder / "large", folder / "small"]


def check_copy(source: Path, copy: Path) -> None:
    """Raise SystemExit unless the copy has every file of the source."""
    names = [str(path.relative_to(source)) for path in source.rglob("*") if path.is_file()]
    if filecmp.cmpfiles(source, copy, names, shallow=False)[0] != names:
        raise SystemExit(f"{copy} differs from {source}")


def copy_to_volume(volume: Volume, source: Path, target: str) -> None:
    """Do what `disttrain cp` does once its pod runs."""
    upload.upload_entries(volume, upload.list_local_entries(source), target, lambda done, total: None)


def upload_as_run(volume: Volume, source: Path, target: str) -> None:
    """Do what `disttrain run` does with its directory, without any earlier upload to reuse."""
    archive = pack_files(select_files(source), source.with_name("source.tar.gz"))
    volume.upload(archive.path, f"{target}.tar.gz", sha256=archive.sha256)


def measure(cluster: Cluster, volume: Volume, source: Path, trials: int) -> dict[tuple[str, str], list[float]]:
    """Return the seconds of each direction and tool."""
    files = JobFiles(JOB, None, volume, lambda claim: volume)
    seconds = defaultdict(list)
    copy = source.with_name("copy")
    for trial in range(trials):
        for tool in ("ours", "kubectl")[:: 1 if trial % 2 else -1]:
            volume.describe("")  # This starts the pod, or keeps it running.
            pod = cluster.list("pods", f"{labels.COMPONENT}={COMPONENT}")[0]["metadata"]["name"]
            remote = f"{pod}:/checkpoints/{JOB}/data"
            cluster.kubectl("exec", pod, "--", "mkdir", "-p", f"/checkpoints/{JOB}")
            steps: dict[str, Callable[[], object]] = {
                "up": partial(cluster.kubectl, "cp", str(source), remote),
                "down": partial(cluster.kubectl, "cp", remote, str(copy)),
            }
            if tool == "ours":
                steps = {
                    "up": partial(copy_to_volume, volume, source, f"{JOB}/data"),
                    "down": partial(files.download, "/data", copy),
                    "run": partial(upload_as_run, volume, source, f"{JOB}/source"),
                }
            for direction, step in steps.items():
                os.sync()  # No step pays for the writes of the one before.
                began = time.monotonic()
                step()
                seconds[direction, tool].append(time.monotonic() - began)
            check_copy(source, copy)
            shutil.rmtree(copy)
            cluster.kubectl("exec", pod, "--", "rm", "-r", f"/checkpoints/{JOB}")
    return seconds


def main() -> None:
    """Measure the target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=TRIALS, help="only the default number is recorded")
    trials = parser.parse_args().trials
    commit = read_commit()
    medians = {}
    with create_namespace("bench-transfers") as cluster, tempfile.TemporaryDirectory() as folder:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}
        cluster.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": JOB}, "spec": spec})
        sources = write_inputs(Path(folder))
        client = Client(kubeconfig=cluster.kubeconfig, namespace=cluster.namespace)
        with client._cluster.open_volume(JOB, writable=True) as volume:
            for source in sources:
                seconds = {key: median(each) for key, each in measure(cluster, volume, source, trials).items()}
                for direction, baseline in (("up", "up"), ("down", "down"), ("run", "up")):
                    ours, theirs = seconds[direction, "ours"], seconds[baseline, "kubectl"]
                    print(f"{source.name}, {direction}: {ours:.2f} s / {theirs:.2f} s = {ours / theirs:.2f}")
                    if direction != "run":
                        medians[f"{source.name} {direction}"] = (ours, theirs)
    worst = max(medians, key=lambda case: medians[case][0] / medians[case][1])
    ours, theirs = medians[worst]
    if trials == TRIALS:
        record_target(
            "transfer_time",
            ours / theirs,
            "<= 1.1",
            ours=f"{ours:.1f} s",
            baseline=f"{theirs:.1f} s, `kubectl cp`",
            note=", ".join(f"{case}: {a / b:.2f}" for case, (a, b) in medians.items()) + ".",
            n=trials,
            commit=commit,
            command="make bench NAME=transfers",
        )


if __name__ == "__main__":
    main()
