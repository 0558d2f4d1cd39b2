"""Run the parts of `make test` or `make test-all`, continue after a failed one, and print a summary.

Results are kept in build/tests/DIGEST, where DIGEST identifies the code. With the variable CI set, a part that cannot
run on this machine fails instead of being skipped.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import pytest

from dev.cluster import prebuilt
from dev.cluster.paths import REPOSITORY
from dev.cluster.provider import NO_CONTAINERS_EXIT_CODE
from dev.suite.parts import LAYERS, PARTS, Part, Selection
from dev.suite.record import read_record

MAKE = ("make", "--no-print-directory")
CLUSTER = (sys.executable, "-m", "dev.cluster")


@dataclass
class Result:
    """The outcome of a part, with its lines in the summary."""

    outcome: Literal["passed", "failed", "skipped"]
    lines: list[str] = field(default_factory=list)
    seconds: float = 0.0
    has_skipped_tests: bool = False


def digest_code(root: Path) -> str:
    """Return a digest of the files that Git tracks or does not ignore. Without Git, each call returns a new value."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    try:
        names = subprocess.check_output(command, cwd=root, text=True, stderr=subprocess.DEVNULL).split("\0")
    except (OSError, subprocess.CalledProcessError):
        return os.urandom(6).hex()
    digest = hashlib.sha256()
    for name in sorted(set(names)):
        if (root / name).is_file():
            digest.update(name.encode() + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()[:12]


@dataclass
class Runner:
    """Runs parts.

    Attributes:
        root: The working directory of all commands.
        folder: The folder with the records of this code.
        resumes: Whether to omit the tests and parts that have passed.
        jobs: The number of pytest workers, except on the cluster.
        options: Further pytest options.
    """

    root: Path
    folder: Path
    resumes: bool
    jobs: int
    options: Sequence[str] = ()

    def run_parts(self, parts: Mapping[str, Part]) -> dict[str, Result]:
        """Run the parts in order. The checks run beside them at a lower priority, since many tests mostly wait."""
        self.folder.mkdir(parents=True, exist_ok=True)
        with ThreadPoolExecutor() as pool:
            checks = {name: pool.submit(self._run_part, name, p) for name, p in parts.items() if p.layer == "check"}
            if parts == LAYERS:
                pool.submit(self._build_ahead)
            results = {name: self._run_part(name, part) for name, part in parts.items() if name not in checks}
            return {name: check.result() for name, check in checks.items()} | results

    def _build_ahead(self) -> None:
        """Start what later parts need. They repeat these commands under the same locks, and report any error."""
        self._capture("nice", sys.executable, "-m", "tests.support.gpu.simulator")
        if self._capture(*CLUSTER, "check").returncode == 0:
            self._capture("nice", *CLUSTER, "image-build")
            self._capture("nice", *CLUSTER, "image-build", *LAYERS["cluster"].images)

    def _run_part(self, name: str, part: Part) -> Result:
        marker = self.folder / f"{name}.passed"
        resumes = self.resumes and part.stack.is_pinned
        record = self.folder / f"{part.stack.name}.jsonl"
        record.touch()
        # A test of a finished part may since have failed in `make test`.
        failed = {self.root / t.partition("::")[0] for t, e in read_record(record).items() if e["outcome"] == "failed"}
        if resumes and marker.exists() and not any(failed & selection.files for selection in part.selections):
            return Result("passed", ["in an earlier run", *marker.read_text().splitlines()])
        print(f"\n==> [{time.strftime('%H:%M:%S')}] {name}", flush=True)
        start = time.monotonic()
        try:
            if part.layer == "check":
                result = self._run_checks()
            elif reason := self._prepare(part):
                result = Result("failed" if os.environ.get("CI") else "skipped", [f"cannot run here: {reason}"])
            else:
                result = self._run_tests(part, record, resumes)
        except subprocess.CalledProcessError as error:
            result = Result("failed", [f"`{shlex.join(error.cmd)}` exited with {error.returncode}"])
        finally:
            if part.stack.after:
                self._call(part.stack.env, *MAKE, *part.stack.after, check=False)
        is_complete = not result.has_skipped_tests and not self.options  # An option such as -k may omit tests.
        if resumes and result.outcome == "passed" and is_complete:
            marker.write_text("\n".join(result.lines))
        result.seconds = time.monotonic() - start
        return result

    def _run_checks(self) -> Result:
        process = self._capture("nice", *MAKE, "check")
        if process.returncode == 0:
            return Result("passed")
        print(process.stdout, flush=True)
        return Result("failed", ["make check", *process.stdout.splitlines()[-20:]])

    def _prepare(self, part: Part) -> str | None:
        """Provide what a part needs, or return why this machine cannot."""
        env = part.stack.env
        if part.layer == "cluster":
            check = self._capture(*CLUSTER, "check")
            if check.returncode == NO_CONTAINERS_EXIT_CODE:
                return check.stdout.strip()
            check.check_returncode()
        if part.stack.before:
            self._call(env, *MAKE, *part.stack.before)
        if part.layer == "server":
            # Only the tools of the local cluster include the servers, which need no containers.
            provider = {"DISTTRAIN_CLUSTER": "local"} if prebuilt.is_supported() else {}
            self._call({**env, **provider}, *CLUSTER, "tools")
        if part.layer == "cluster":
            self._call(env, *MAKE, "install", "NODES=2")
            self._call(env, *CLUSTER, "image-build", *part.images)
            self._call(env, *CLUSTER, "image-load")
        return None

    def _run_tests(self, part: Part, record: Path, resumes: bool) -> Result:
        offset = record.stat().st_size
        passed = [test for test, entry in read_record(record).items() if resumes and entry["outcome"] == "passed"]
        files = {file for selection in part.selections for file in selection.files}
        passed = [test for test in passed if self.root / test.partition("::")[0] in files]
        codes = {self._run_pytest(part, selection, record, passed) for selection in part.selections}
        entries = read_record(record, offset).values()
        if passed or (self.options and entries):
            codes.discard(pytest.ExitCode.NO_TESTS_COLLECTED)
        counts = Counter(entry["outcome"] for entry in entries)
        skips = Counter(entry["reason"].removeprefix("Skipped: ") for entry in entries if entry["outcome"] == "skipped")
        lines = [
            ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items())) or "no tests ran",
            *(f"failed: {entry['test']}" for entry in entries if entry["outcome"] == "failed"),
            *(f"skipped {count}: {reason}" for reason, count in skips.items()),
            *(f"pytest exited with {code}" for code in codes - {0, 1}),
        ]
        return Result("failed" if any(codes) else "passed", lines, has_skipped_tests=bool(skips))

    def _run_pytest(self, part: Part, selection: Selection, record: Path, passed: list[str]) -> int:
        with tempfile.NamedTemporaryFile("w", dir=self.folder) as plan:
            json.dump({"files": list(map(str, selection.files)), "passed": passed, "record": str(record)}, plan)
            plan.flush()
            command = [f"{REPOSITORY / part.stack.venv}/bin/python", "-m", "pytest", "-q", "-p", "dev.suite.record"]
            options = [f"--plan={plan.name}", f"-n{self.jobs}", "-m", selection.markers, *selection.options]
            return self._call(part.stack.env, *command, *options, *self.options, check=False)

    def _call(self, env: Mapping[str, str], *command: str, check: bool = True) -> int:
        return subprocess.run(command, cwd=self.root, env={**os.environ, **env}, check=check).returncode

    def _capture(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, cwd=self.root, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def main() -> int:
    """Run the parts on the command line, and return 1 if one failed."""
    parser = argparse.ArgumentParser(prog="python -m dev.suite", description=__doc__)
    parser.add_argument("parts", nargs="*", help="the parts to run")
    parser.add_argument("--all", action="store_true", help="run every case, except those that have passed on this code")
    parser.add_argument("--jobs", type=int, default=3, help="tests that run at the same time, except on the cluster")
    arguments = parser.parse_args()
    known = PARTS if arguments.all else LAYERS
    names = arguments.parts or [name for name, part in known.items() if part.stack.is_pinned]
    if unknown := [name for name in names if name not in known]:
        parser.error(f"there is no part {unknown[0]}. Choose from {', '.join(known)}.")

    folder = REPOSITORY / "build/tests" / digest_code(REPOSITORY)
    runner = Runner(
        REPOSITORY, folder, arguments.all, arguments.jobs, shlex.split(os.environ.get("PYTEST_OPTIONS", ""))
    )
    results = runner.run_parts({name: known[name] for name in names})
    print(f"\n==> [{time.strftime('%H:%M:%S')}] summary (records are in {folder.relative_to(REPOSITORY)})")
    for name, result in results.items():
        print(f"{name:20}{result.outcome:8}{result.seconds / 60:5.1f} min  " + "\n    ".join(result.lines))
    return int(any(result.outcome == "failed" for result in results.values()))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
