"""Stores each finished part of a long benchmark at once, so that a later command can continue the measurement."""

from __future__ import annotations

import argparse
import json
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatch
from typing import Any

from benchmarks.report import RESULTS
from benchmarks.scripts.results import read_commit
from dev.access import REPOSITORY

Results = Mapping[str, Mapping[str, Any]]
"""The measurements of each finished part, by its name."""
BUILD = REPOSITORY / "build"


def add_part_options(parser: argparse.ArgumentParser, names: Collection[str]) -> None:
    """Add the options that `StoredParts` reads."""
    parser.add_argument("--resume", action="store_true", help="skip the parts that have a stored result")
    parser.add_argument(
        "--only", nargs="+", metavar="PART",
        help=f"run these parts or shell patterns, and keep the other results: {', '.join(names)}",
    )  # fmt: skip


def select_parts(names: Collection[str], patterns: Sequence[str], finished: Collection[str]) -> list[str]:
    """Return the names that match any pattern and are not finished."""
    for pattern in patterns:
        if not any(fnmatch(name, pattern) for name in names):
            raise SystemExit(f"No part is named {pattern!r}. Use one of {', '.join(names)}.")
    return [name for name in names if name not in finished and any(fnmatch(name, pattern) for pattern in patterns)]


class StoredParts:
    """The finished parts of a benchmark. With `--resume` or `--only`, they include earlier ones of the same settings.

    Attributes:
        file: `results/NAME.json` for a full run, and otherwise a file in `build/`.
    """

    def __init__(
        self, name: str, settings: Mapping[str, Any], options: argparse.Namespace, *, is_full_run: bool
    ) -> None:
        self.file = BUILD / name / f"{name}.json"
        if is_full_run:
            self.file = RESULTS / self.file.name
        self.results: dict[str, Mapping[str, Any]] = {}
        self._settings = settings
        self._options = options
        self._commit = read_commit()
        if self.file.exists() and (options.resume or options.only):
            stored = json.loads(self.file.read_text())
            if stored["settings"] == settings:
                self.results = stored["jobs"]

    @property
    def commits(self) -> str:
        """The commits at which the parts were measured."""
        return ", ".join(dict.fromkeys(part["commit"] for part in self.results.values()))

    def select(self, names: Collection[str]) -> list[str]:
        """Return the parts to run."""
        finished: Collection[str] = ()
        if self._options.resume:
            finished = self.results
        return select_parts(names, self._options.only or ["*"], finished)

    def store(self, name: str, result: Mapping[str, Any]) -> None:
        """Add or replace a part, and write the file."""
        self.results[name] = {"commit": self._commit, **result}
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.write_text(json.dumps({"settings": self._settings, "jobs": self.results}, indent=1) + "\n")
