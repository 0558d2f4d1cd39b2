"""Measure what a new user waits for (`make bench NAME=first-run`): `make demo`, then `make test`.

Each commit is cloned into a new folder and runs with an empty HOME, so no download or build is cached. Debian packages
that are already installed stay installed. Run this as root on an idle machine with no local cluster. It takes an hour.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.targets import record_target
from dev.cluster.paths import REPOSITORY
from dev.cluster.progress import format_elapsed

BASELINE = "8e519496"
TARGETS = {"demo": "<= 0.5", "test": "<= 0.75"}
TEMPORARY_CACHES = ("disttrain-reference-runs", "disttrain-simgpu")
"""What the tests keep in the temporary directory, with the user ID appended."""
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
        env["HOME"] = str(self.folder)
        if target == "demo":
            env["DISTTRAIN_CLUSTER"] = "local"  # Fail instead of running without containers.
        process = subprocess.run(["make", target], cwd=self.folder / "repo", env=env, check=False)
        seconds = time.monotonic() - start
        print(f"make {target} exited with status {process.returncode} after {seconds:.1f} s", flush=True)
        process.check_returncode()
        return seconds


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
        shutil.rmtree(clone.folder, ignore_errors=True)


def measure(commit: str, targets: Sequence[str]) -> dict[str, float]:
    """Return the seconds that each `make` target takes, one after another in a new clone, until one fails."""
    for name in TEMPORARY_CACHES:
        shutil.rmtree(Path(tempfile.gettempdir(), f"{name}-{os.getuid()}"), ignore_errors=True)
    seconds = {}
    with make_clone(commit) as clone:
        for target in targets:
            try:
                seconds[target] = clone.time_make(target)
            except subprocess.CalledProcessError:
                break
    return seconds


def main() -> None:
    """Measure both commits and record the targets."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--demo-only", action="store_true", help="do not measure `make test`")
    targets = ["demo"] if parser.parse_args().demo_only else list(TARGETS)
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=REPOSITORY, text=True).strip()
    ours = measure(commit, targets)
    baseline = measure(BASELINE, list(ours))
    for target in targets:
        if target not in ours or target not in baseline:
            raise SystemExit(
                f"`make {target}` failed on {BASELINE if target in ours else commit}. See its output above."
            )
        record_target(
            f"first_{target}_02",
            ours[target] / baseline[target],
            TARGETS[target],
            ours=format_elapsed(ours[target]),
            baseline=f"{format_elapsed(baseline[target])} ({BASELINE})",
            note="Both download from a nearby package cache, and the host's Debian packages were already installed.",
            n=1,
            commit=commit,
            command="make bench NAME=first-run",
        )


if __name__ == "__main__":
    main()
