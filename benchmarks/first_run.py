"""Measure what a new user waits for (`make bench-setup`): `make demo` from a bare clone, then `make test`.

Each commit is cloned into a new folder and runs with an empty HOME, so no download or build is cached. Debian packages
that are already installed stay installed. Run this as root on an idle machine with no local cluster. The baseline
commit compiles Kubernetes and takes up to half an hour.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.targets import record_target
from dev.cluster.paths import REPOSITORY
from dev.cluster.progress import format_elapsed

BASELINE = "647bbbd"
# These would point the clone at this machine's caches, cluster or virtual environment.
REMOVED_VARIABLES = ("XDG_", "DISTTRAIN_", "KUBECONFIG", "UV_CACHE_DIR", "VIRTUAL_ENV", "PYTHONPATH", "MAKE")


@dataclass(frozen=True)
class Clone:
    """A checkout with a home folder of its own."""

    folder: Path

    def time_make(self, target: str) -> float:
        """Run `make TARGET` and return its duration in seconds."""
        env = {name: value for name, value in os.environ.items() if not name.startswith(REMOVED_VARIABLES)}
        start = time.monotonic()
        subprocess.run(["make", target], cwd=self.folder / "repo", env=env | {"HOME": str(self.folder)}, check=True)
        return time.monotonic() - start


@contextmanager
def make_clone(commit: str) -> Iterator[Clone]:
    """Clone a commit. On exit, stop its cluster and delete it."""
    # /var/tmp is on a disk that can hold container images, and the path is short enough for Unix sockets.
    clone = Clone(Path(tempfile.mkdtemp(prefix="dt-", dir="/var/tmp")))
    clone.folder.chmod(0o755)  # some tests run code as another user
    subprocess.run(["git", "clone", "--quiet", "--no-checkout", REPOSITORY, clone.folder / "repo"], check=True)
    subprocess.run(["git", "checkout", "--quiet", commit], cwd=clone.folder / "repo", check=True)
    try:
        yield clone
    finally:
        clone.time_make("clean")
        shutil.rmtree(clone.folder)


def measure_demo(clone: Clone) -> tuple[float, float]:
    """Return the seconds that `make demo` takes and the gigabytes that it leaves on the disk."""
    before = shutil.disk_usage(clone.folder).used
    seconds = clone.time_make("demo")
    return seconds, (shutil.disk_usage(clone.folder).used - before) / 1e9


def main() -> None:
    """Measure both commits and record the targets."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--baseline",
        nargs=2,
        type=float,
        metavar=("SECONDS", "GB"),
        help=f"use these figures, measured on this machine for {BASELINE}, instead of running it again",
    )
    parser.add_argument("--demo-only", action="store_true", help="do not measure `make test`")
    options = parser.parse_args()
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=REPOSITORY, text=True).strip()
    details = {"n": 1, "commit": commit, "command": "make bench-setup"}
    if options.baseline:
        old_seconds, old_gigabytes = options.baseline
    else:
        with make_clone(BASELINE) as clone:
            old_seconds, old_gigabytes = measure_demo(clone)
    with make_clone(commit) as clone:
        seconds, gigabytes = measure_demo(clone)
        record_target(
            "first_demo",
            seconds / old_seconds,
            "<= 0.2",
            ours=format_elapsed(seconds),
            baseline=f"{format_elapsed(old_seconds)} ({BASELINE})",
            note="Both download from a nearby package cache. A slow connection adds to both.",
            **details,
        )
        record_target(
            "demo_disk_gb",
            gigabytes,
            "<= 7",
            ours=f"{gigabytes:.1f} GB",
            baseline=f"{old_gigabytes:.1f} GB ({BASELINE})",
            note="`make test` adds 6 GB for torch with its CUDA libraries.",
            **details,
        )
        if options.demo_only:
            return
        first = clone.time_make("test")
        second = clone.time_make("test")
        record_target(
            "test_minutes",
            second / 60,
            "<= 15",
            ours=format_elapsed(second),
            baseline=f"46 min ({BASELINE}, an earlier CI run)",
            note=f"The first run, which also installs torch, took {format_elapsed(first)}. "
            "Further cases are in `make test-all`.",
            **details,
        )


if __name__ == "__main__":
    main()
