"""Run the parts of one level of tests, continue after a failed one, and print the progress and a summary.

Each part's output, JUnit reports and pytest cache are in build/tests/LEVEL, and durations.tsv there lists every test
of the last run, slowest first. With the variable CI set, a part that cannot run on this machine fails instead of being
skipped.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal
from xml.etree import ElementTree

import pytest

from dev.cluster import prebuilt
from dev.cluster.paths import REPOSITORY
from dev.cluster.progress import format_elapsed
from dev.cluster.provider import NO_CONTAINERS_EXIT_CODE
from dev.suite.parts import LEVELS, Part, Selection

MAKE = ("make", "--no-print-directory")
CLUSTER = (sys.executable, "-m", "dev.cluster")
PROGRESS_SECONDS = 20.0
SLOWEST_TESTS = 10


@dataclass
class Result:
    """The outcome of a part, with its lines in the summary and the seconds of each test, including its fixtures."""

    outcome: Literal["passed", "failed", "skipped"]
    lines: list[str] = field(default_factory=list)
    seconds: float = 0.0
    durations: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Settings:
    """What all parts of a run share.

    Attributes:
        root: The working directory of all commands.
        folder: The folder for the output and the reports of each part.
        jobs: The number of pytest workers of a session that does not set its own.
        options: Further pytest options.
        coverage: The folder for the data of coverage.py, or None to measure nothing.
    """

    root: Path
    folder: Path
    jobs: int
    options: Sequence[str] = ()
    coverage: Path | None = None


class PartRunner:
    """Runs one part, with the output of its commands in `log`."""

    def __init__(self, name: str, part: Part, settings: Settings) -> None:
        self.name = name
        self.log = settings.folder / f"{name}.log"
        self._part = part
        self._settings = settings

    def run(self) -> Result:
        """Prepare the part's layer and run its tests."""
        self.log.write_text("")
        start = time.monotonic()
        try:
            if reason := self._prepare():
                result = Result("failed" if os.environ.get("CI") else "skipped", [f"cannot run here: {reason}"])
            else:
                result = self._run_tests()
        except subprocess.CalledProcessError as error:
            result = Result("failed", [f"`{shlex.join(error.cmd)}` exited with {error.returncode}"])
        finally:
            if self._part.stack.after:
                self._call(*MAKE, *self._part.stack.after, check=False)
        result.seconds = time.monotonic() - start
        return result

    def describe_progress(self) -> str:
        """Return how many tests have ended. pytest prints one character for each."""
        output = self.log.read_text(errors="replace") if self.log.exists() else ""
        outcomes = "".join(re.findall(r"^([.sxFE]+)(?: +\[ *\d+%\])?$", output, re.MULTILINE))
        if not outcomes:
            return f"{self.name}: running"
        failures = outcomes.count("F") + outcomes.count("E")
        return f"{self.name}: {outcomes.count('.')} passed" + (f", {failures} failed" if failures else "")

    def _prepare(self) -> str | None:
        """Provide what the part needs, or return why this machine cannot."""
        part = self._part
        if part.needs == "cluster":
            check = subprocess.run([*CLUSTER, "check"], cwd=self._settings.root, stdout=subprocess.PIPE, text=True)
            if check.returncode == NO_CONTAINERS_EXIT_CODE:
                return check.stdout.strip()
            check.check_returncode()
        if part.stack.before:
            self._call(*MAKE, *part.stack.before)
        if part.needs == "server":
            # Only the tools of the local cluster include the servers, which need no containers.
            self._call(*CLUSTER, "tools", env={"DISTTRAIN_CLUSTER": "local"} if prebuilt.is_supported() else {})
        if part.needs == "cluster":
            self._call(*CLUSTER, "up", f"--nodes={part.nodes}")
            self._call(*CLUSTER, "image-build", *part.images)
            self._call(*CLUSTER, "image-load")
            self._call(sys.executable, "-m", "dev.install")
        return None

    def _run_tests(self) -> Result:
        if not self._part.selections:
            return Result("passed")
        codes = set()
        cases: list[ElementTree.Element] = []
        for index, selection in enumerate(self._part.selections):
            report = self._settings.folder / f"{self.name}-{index}.xml"
            report.unlink(missing_ok=True)
            codes.add(code := self._run_pytest(selection, report))
            if report.exists():
                cases += ElementTree.parse(report).findall(".//testcase[@name]")
            if code in (pytest.ExitCode.INTERRUPTED, -signal.SIGINT):  # Ctrl-C raises only in the main thread.
                break
        # -k may leave one of several sessions empty, and --lf all of them.
        if (self._settings.options and cases) or "--lf" in self._settings.options:
            codes.discard(pytest.ExitCode.NO_TESTS_COLLECTED)
        lines = [*_summarize_cases(cases), *(f"pytest exited with {code}" for code in codes - {0, 1})]
        durations = {_name_case(case): float(case.get("time", 0)) for case in cases}
        return Result("failed" if any(codes) else "passed", lines, durations=durations)

    def _run_pytest(self, selection: Selection, report: Path) -> int:
        settings = self._settings
        venv = REPOSITORY / (selection.venv or self._part.stack.venv)
        command = [f"{venv}/bin/python", "-m", "pytest", "-q", f"-n{settings.jobs}"]
        # Sessions that shared a cache would overwrite each other's list for --lf.
        command += [f"--junitxml={report}", "-o", f"cache_dir={report.with_suffix('.cache')}"]
        command += [*selection.paths, *(f"--ignore={path}" for path in selection.ignored), "-m", selection.markers]
        env = {}
        if settings.coverage is not None:
            env = {
                "COVERAGE_PROCESS_START": str(REPOSITORY / "pyproject.toml"),
                "COVERAGE_FILE": str(settings.coverage / "data"),
            }
        return self._call(*command, *selection.options, *settings.options, env=env, check=False)

    def _call(self, *command: str, env: Mapping[str, str] | None = None, check: bool = True) -> int:
        variables = {**os.environ, **self._part.stack.env, **(env or {})}
        with self.log.open("a") as log:
            return subprocess.run(
                command, cwd=self._settings.root, env=variables, stdout=log, stderr=subprocess.STDOUT, check=check
            ).returncode


def _name_case(case: ElementTree.Element) -> str:
    return f"{case.get('classname', '').replace('.', '/')}.py::{case.get('name')}"


def _summarize_cases(cases: Sequence[ElementTree.Element]) -> list[str]:
    """Return the counts of JUnit test cases, followed by the failures and the reasons for skips."""
    failures = []
    skips = Counter[str]()
    for case in cases:
        if any(child.tag in ("failure", "error") for child in case):
            failures.append(f"failed: {_name_case(case)}")
        elif (skip := case.find("skipped")) is not None:
            skips[skip.get("message", "")] += 1
    counts = {"failed": len(failures), "passed": len(cases) - len(failures) - skips.total(), "skipped": skips.total()}
    total = ", ".join(f"{count} {outcome}" for outcome, count in counts.items() if count)
    return [total or "no tests ran", *failures, *(f"skipped {count}: {reason}" for reason, count in skips.items())]


def run_parts(parts: Mapping[str, Part], settings: Settings, concurrency: int) -> dict[str, Result]:
    """Run at most `concurrency` parts at a time, in order. Print the progress, and the output of a part that fails."""
    settings.folder.mkdir(parents=True, exist_ok=True)
    start = time.monotonic()
    pool = ThreadPoolExecutor(concurrency)
    runners = {pool.submit(runner.run): runner for runner in (PartRunner(*item, settings) for item in parts.items())}
    pending = set(runners)
    try:
        while pending:
            finished, pending = wait(pending, PROGRESS_SECONDS, FIRST_COMPLETED)
            for future in finished:
                # An option such as --durations asks for a report.
                if future.result().outcome == "failed" or settings.options:
                    print(runners[future].log.read_text(errors="replace"))
            states = [f"{runners[future].name}: finished ({future.result().outcome})" for future in finished]
            states += [runner.describe_progress() for future, runner in runners.items() if future.running()]
            print(f"  [{format_elapsed(time.monotonic() - start)}] {'; '.join(states)}", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)  # After Ctrl-C, no further part must start.
    return {runner.name: future.result() for future, runner in runners.items()}


def record_durations(results: Mapping[str, Result], file: Path) -> None:
    """Write the seconds, the part and the name of each test to `file`, slowest first, and print the first ones."""
    rows = [(seconds, part, test) for part, result in results.items() for test, seconds in result.durations.items()]
    rows.sort(reverse=True)
    file.write_text("".join(f"{seconds:.3f}\t{part}\t{test}\n" for seconds, part, test in rows))
    if rows:
        print(f"\n==> the slowest tests ({file.name} lists all)")
    for seconds, _, test in rows[:SLOWEST_TESTS]:
        print(f"{seconds:7.1f} s  {test}")


def main() -> int:
    """Run the parts on the command line, and return 1 if one failed."""
    parser = argparse.ArgumentParser(prog="python -m dev.suite", description=__doc__)
    parser.add_argument("level", choices=LEVELS)
    parser.add_argument("parts", nargs="*", help="the parts to run")
    parser.add_argument("--jobs", type=int, default=3, help="pytest workers of the parts that do not set their own")
    parser.add_argument("--coverage", type=Path, help="the folder to which each Python process adds its coverage")
    arguments = parser.parse_args()
    level = LEVELS[arguments.level]
    known = level.parts
    names = arguments.parts or list(known)
    if unknown := [name for name in names if name not in known]:
        parser.error(f"there is no part {unknown[0]}. Choose from {', '.join(known)}.")

    folder = Path("build/tests", arguments.level)
    options = shlex.split(os.environ.get("PYTEST_OPTIONS", ""))
    settings = Settings(REPOSITORY, REPOSITORY / folder, arguments.jobs, options, arguments.coverage)
    print(f"\n==> [{time.strftime('%H:%M:%S')}] {', '.join(names)} (logs are in {folder})", flush=True)
    results = run_parts({name: known[name] for name in names if name not in level.concurrent}, settings, 1)
    results |= run_parts({name: known[name] for name in names if name in level.concurrent}, settings, len(names))
    record_durations(results, settings.folder / "durations.tsv")
    print(f"\n==> [{time.strftime('%H:%M:%S')}] summary")
    for name, result in results.items():
        print(f"{name:20}{result.outcome:8}{result.seconds / 60:5.1f} min  " + "\n    ".join(result.lines))
    return int(any(result.outcome == "failed" for result in results.values()))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
