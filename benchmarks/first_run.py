"""`first_test_05`: the README's two commands from a bare clone, against version 0.4.0 (`make bench NAME=first-run`).

Each commit is cloned into a new folder and runs with an empty HOME, so no download or build is cached. Debian packages
that are already installed stay installed. Run this as root on an idle machine with no local cluster. It takes up to
30 minutes. `make test` follows `make demo`, as in the README, and the sum of their times is the result.
"""

from __future__ import annotations

import argparse
import json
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

BASELINE = "ea9eff8a"
RESULTS = Path(__file__).parent / "results" / "first_run.json"
TEMPORARY_CACHES = ("disttrain-reference-runs", "disttrain-simgpu")
"""What the tests keep in the temporary directory, with the user ID appended."""
# These would point the clone at this machine's caches, cluster or virtual environment.
REMOVED_VARIABLES = ("XDG_", "DISTTRAIN_", "KUBECONFIG", "UV_CACHE_DIR", "VIRTUAL_ENV", "PYTHONPATH", "MAKE")


@dataclass(frozen=True)
class Clone:
    """A checkout with a home folder of its own."""

    folder: Path
    commit: str

    def time_command(self, command: str) -> float:
        """Run a command in the checkout and return its duration in seconds."""
        env = {name: value for name, value in os.environ.items() if not name.startswith(REMOVED_VARIABLES)}
        start = time.monotonic()
        env["HOME"] = str(self.folder)
        if self.commit == BASELINE:  # Its overrides would replace locked versions, which fails the check of hashes.
            env["UV_NO_CONFIG"] = "1"
        if command == "make demo":
            env["DISTTRAIN_CLUSTER"] = "local"  # Fail instead of running without containers.
        process = subprocess.run(command.split(), cwd=self.folder / "repo", env=env, check=False)
        seconds = time.monotonic() - start
        print(f"{command} exited with status {process.returncode} after {seconds:.1f} s", flush=True)
        process.check_returncode()
        return round(seconds, 1)


@contextmanager
def make_clone(commit: str) -> Iterator[Clone]:
    """Clone a commit. On exit, stop its cluster and delete it."""
    # /var/tmp is on a disk that can hold container images, and the path is short enough for Unix sockets.
    clone = Clone(Path(tempfile.mkdtemp(prefix="dt-", dir="/var/tmp")), commit)
    clone.folder.chmod(0o755)  # some tests run code as another user
    subprocess.run(["git", "clone", "--quiet", "--no-checkout", REPOSITORY, clone.folder / "repo"], check=True)
    subprocess.run(["git", "checkout", "--quiet", commit], cwd=clone.folder / "repo", check=True)
    try:
        yield clone
    finally:
        clone.time_command("make clean")
        shutil.rmtree(clone.folder, ignore_errors=True)


def measure(commit: str) -> dict[str, float]:
    """Return the seconds that each command takes, one after another in a new clone."""
    for name in TEMPORARY_CACHES:
        shutil.rmtree(Path(tempfile.gettempdir(), f"{name}-{os.getuid()}"), ignore_errors=True)
    with make_clone(commit) as clone:
        return {command: clone.time_command(command) for command in ("make demo", "make test")}


def main() -> None:
    """Measure both commits and record the target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["ours", "baseline"], help="keep the recorded times of the other side")
    only = parser.parse_args().only
    head = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=REPOSITORY, text=True).strip()
    results = json.loads(RESULTS.read_text()) if only and RESULTS.exists() else {}
    for side, commit in (("baseline", BASELINE), ("ours", head)):
        if only in (None, side):
            results[side] = {"commit": commit, "seconds": measure(commit)}
            RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    if missing := {"ours", "baseline"} - results.keys():
        print(f"To record the target, run this again with --only {missing.pop()}.")
        return
    ours, baseline = (results[side]["seconds"] for side in ("ours", "baseline"))
    record_target(
        "first_test_05",
        sum(ours.values()) / sum(baseline.values()),
        "<= 0.8",
        ours=format_elapsed(sum(ours.values())),
        baseline=f"{format_elapsed(sum(baseline.values()))} ({BASELINE})",
        note=f"Of that time, `make demo` took {format_elapsed(ours['make demo'])} against "
        f"{format_elapsed(baseline['make demo'])}. Both download from a nearby package cache. The baseline runs "
        "first, and installs any Debian packages that the host lacks.",
        n=1,
        commit=results["ours"]["commit"],
        command="make bench NAME=first-run",
    )


if __name__ == "__main__":
    main()
