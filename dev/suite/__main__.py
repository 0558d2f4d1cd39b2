"""Run the parts of one level of tests, continue after a failed one, and print the progress and a summary.

Results and each part's output are kept in build/tests/DIGEST, where DIGEST identifies the code. With the variable CI
set, a part that cannot run on this machine fails instead of being skipped.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import pytest

from dev.cluster import prebuilt
from dev.cluster.paths import REPOSITORY
from dev.cluster.progress import format_elapsed
from dev.cluster.provider import NO_CONTAINERS_EXIT_CODE
from dev.suite.parts import LEVELS, Part, Selection
from dev.suite.record import read_record

MAKE = ("make", "--no-print-directory")
CLUSTER = (sys.executable, "-m", "dev.cluster")
PROGRESS_SECONDS = 20.0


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


@dataclass(frozen=True)
class Settings:
    """What all parts of a run share.

    Attributes:
        root: The working directory of all commands.
        folder: The folder with the records of this code.
        logs: The folder with the output of each part.
        resumes: Whether to omit the tests and parts that have passed.
        jobs: The number of pytest workers of a session that does not set its own.
        options: Further pytest options.
    """

    root: Path
    folder: Path
    logs: Path
    resumes: bool
    jobs: int
    options: Sequence[str] = ()


class PartRunner:
    """Runs one part, with the output of its commands in `log`."""

    def __init__(self, name: str, part: Part, settings: Settings) -> None:
        self.name = name
        self.log = settings.logs / f"{name}.log"
        self._part = part
        self._settings = settings
        self._files = {file for selection in part.selections for file in selection.files}
        self._record = settings.folder / f"{part.stack.name}.jsonl"
        self._record.touch()
        self._offset = self._record.stat().st_size

    def run(self) -> Result:
        """Prepare the part's layer and run its tests."""
        part = self._part
        marker = self._settings.folder / f"{self.name}.passed"
        resumes = self._settings.resumes and part.stack.is_pinned
        earlier = self._read_entries(0) if resumes else []
        self._offset = self._record.stat().st_size
        # A test of a finished part may since have failed at another level.
        if resumes and marker.exists() and not any(entry["outcome"] == "failed" for entry in earlier):
            return Result("passed", ["in an earlier run", *marker.read_text().splitlines()])
        self.log.write_text("")
        start = time.monotonic()
        try:
            if part.layer == "check":
                self._call("nice", *MAKE, "check")
                result = Result("passed")
            elif reason := self._prepare():
                result = Result("failed" if os.environ.get("CI") else "skipped", [f"cannot run here: {reason}"])
            else:
                result = self._run_tests([entry["test"] for entry in earlier if entry["outcome"] == "passed"])
        except subprocess.CalledProcessError as error:
            result = Result("failed", [f"`{shlex.join(error.cmd)}` exited with {error.returncode}"])
        finally:
            if part.stack.after:
                self._call(*MAKE, *part.stack.after, check=False)
        is_complete = not result.has_skipped_tests and not self._settings.options  # -k, for example, omits tests.
        if resumes and result.outcome == "passed" and is_complete:
            marker.write_text("\n".join(result.lines))
        result.seconds = time.monotonic() - start
        return result

    def describe_progress(self) -> str:
        """Return the outcomes of this run's tests so far, or what the part does before its first test."""
        idle = "running" if self._part.layer == "check" else "preparing"
        return f"{self.name}: {_count_outcomes(self._read_entries(self._offset)) or idle}"

    def _read_entries(self, offset: int) -> list[dict[str, Any]]:
        """Return the entries of this part's files. Parts that run at the same time share the record."""
        entries = read_record(self._record, offset).items()
        return [entry for test, entry in entries if self._settings.root / test.partition("::")[0] in self._files]

    def _prepare(self) -> str | None:
        """Provide what the part needs, or return why this machine cannot."""
        part = self._part
        if part.layer == "cluster":
            check = subprocess.run([*CLUSTER, "check"], cwd=self._settings.root, stdout=subprocess.PIPE, text=True)
            if check.returncode == NO_CONTAINERS_EXIT_CODE:
                return check.stdout.strip()
            check.check_returncode()
        if part.stack.before:
            self._call(*MAKE, *part.stack.before)
        if part.layer == "server":
            # Only the tools of the local cluster include the servers, which need no containers.
            self._call(*CLUSTER, "tools", env={"DISTTRAIN_CLUSTER": "local"} if prebuilt.is_supported() else {})
        if part.layer == "cluster":
            self._call(*CLUSTER, "up", f"--nodes={part.nodes}")
            self._call(*CLUSTER, "image-build", *part.images)
            self._call(*CLUSTER, "image-load")
            self._call(sys.executable, "-m", "dev.install")
        return None

    def _run_tests(self, passed: list[str]) -> Result:
        codes = set()
        for selection in self._part.selections:
            codes.add(code := self._run_pytest(selection, passed))
            if code in (pytest.ExitCode.INTERRUPTED, -signal.SIGINT):  # Ctrl-C raises only in the main thread.
                break
        entries = self._read_entries(self._offset)
        if passed or (self._settings.options and entries):
            codes.discard(pytest.ExitCode.NO_TESTS_COLLECTED)
        skips = Counter(entry["reason"].removeprefix("Skipped: ") for entry in entries if entry["outcome"] == "skipped")
        lines = [
            _count_outcomes(entries) or "no tests ran",
            *(f"failed: {entry['test']}" for entry in entries if entry["outcome"] == "failed"),
            *(f"skipped {count}: {reason}" for reason, count in skips.items()),
            *(f"pytest exited with {code}" for code in codes - {0, 1}),
        ]
        return Result("failed" if any(codes) else "passed", lines, has_skipped_tests=bool(skips))

    def _run_pytest(self, selection: Selection, passed: list[str]) -> int:
        with tempfile.NamedTemporaryFile("w", dir=self._settings.folder) as plan:
            json.dump({"files": list(map(str, selection.files)), "passed": passed, "record": str(self._record)}, plan)
            plan.flush()
            python = f"{REPOSITORY / self._part.stack.venv}/bin/python"
            command = [python, "-m", "pytest", "-q", "-p", "dev.suite.record", f"--plan={plan.name}"]
            options = [f"-n{self._settings.jobs}", "-m", selection.markers, *selection.options]
            return self._call(*command, *options, *self._settings.options, check=False)

    def _call(self, *command: str, env: Mapping[str, str] | None = None, check: bool = True) -> int:
        variables = {**os.environ, **self._part.stack.env, **(env or {})}
        with self.log.open("a") as log:
            return subprocess.run(
                command, cwd=self._settings.root, env=variables, stdout=log, stderr=subprocess.STDOUT, check=check
            ).returncode


def _count_outcomes(entries: Sequence[Mapping[str, Any]]) -> str:
    counts = Counter(entry["outcome"] for entry in entries)
    return ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()))


def run_parts(parts: Mapping[str, Part], settings: Settings, concurrency: int) -> dict[str, Result]:
    """Run at most `concurrency` parts at a time, in order. Print the progress, and the output of a part that fails."""
    for folder in (settings.folder, settings.logs):
        folder.mkdir(parents=True, exist_ok=True)
    start = time.monotonic()
    pool = ThreadPoolExecutor(concurrency)
    runners = {pool.submit(runner.run): runner for runner in (PartRunner(*item, settings) for item in parts.items())}
    pending = set(runners)
    try:
        while pending:
            finished, pending = wait(pending, PROGRESS_SECONDS, FIRST_COMPLETED)
            for future in finished:
                if (
                    future.result().outcome == "failed" or settings.options
                ):  # --durations, for example, prints a report.
                    print(runners[future].log.read_text(errors="replace"))
            states = [f"{runners[future].name}: finished ({future.result().outcome})" for future in finished]
            states += [runner.describe_progress() for future, runner in runners.items() if future.running()]
            print(f"  [{format_elapsed(time.monotonic() - start)}] {'; '.join(states)}", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)  # After Ctrl-C, no further part must start.
    return {runner.name: future.result() for future, runner in runners.items()}


def main() -> int:
    """Run the parts on the command line, and return 1 if one failed."""
    parser = argparse.ArgumentParser(prog="python -m dev.suite", description=__doc__)
    parser.add_argument("level", choices=LEVELS, help="`all` omits the tests that have passed on this code")
    parser.add_argument("parts", nargs="*", help="the parts to run")
    parser.add_argument("--jobs", type=int, default=3, help="pytest workers of the parts that do not set their own")
    arguments = parser.parse_args()
    level = LEVELS[arguments.level]
    known = level.parts
    names = arguments.parts or [name for name, part in known.items() if part.stack.is_pinned]
    if unknown := [name for name in names if name not in known]:
        parser.error(f"there is no part {unknown[0]}. Choose from {', '.join(known)}.")

    runs_all = arguments.level == "all"
    folder = REPOSITORY / "build/tests" / digest_code(REPOSITORY)
    settings = Settings(
        REPOSITORY,
        folder,
        folder / arguments.level,
        runs_all,
        arguments.jobs,
        shlex.split(os.environ.get("PYTEST_OPTIONS", "")),
    )
    print(
        f"\n==> [{time.strftime('%H:%M:%S')}] {', '.join(names)} (logs are in {settings.logs.relative_to(REPOSITORY)})",
        flush=True,
    )
    results = run_parts({name: known[name] for name in names if name in level.concurrent}, settings, len(names))
    results |= run_parts({name: known[name] for name in names if name not in level.concurrent}, settings, 1)
    print(f"\n==> [{time.strftime('%H:%M:%S')}] summary")
    for name, result in results.items():
        print(f"{name:20}{result.outcome:8}{result.seconds / 60:5.1f} min  " + "\n    ".join(result.lines))
    return int(any(result.outcome == "failed" for result in results.values()))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
