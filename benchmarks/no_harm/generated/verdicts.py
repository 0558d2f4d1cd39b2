"""Stores the verdict of each script for each version of the code."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypedDict

from benchmarks.no_harm.generated.product import CACHE
from benchmarks.no_harm.generated.recipes import Recipe
from benchmarks.no_harm.generated.source import render_script
from benchmarks.targets import TARGETS

FIRST_RECORDED_SEED = 10_000
RECORDED = TARGETS.with_name("no_harm_generated.json")
UNRECORDED = CACHE / "verdicts.json"


class Verdict(TypedDict):
    """The harms and facts of a run, and for each restart the step that it had reached and from which it continued."""

    labels: list[str]
    restarts: list[str]


def name_script(recipe: Recipe) -> str:
    """Return the key of a script. It contains a digest, so a script that has changed runs again."""
    content = f"{recipe.workers} {recipe.snapshot_steps} {render_script(recipe)}"
    return f"{recipe.seed}-{hashlib.sha256(content.encode()).hexdigest()[:8]}"


@dataclass(frozen=True, slots=True)
class VerdictStore:
    """The verdicts of one version, in the repository if they are recorded and otherwise in `build/`."""

    version: str
    is_recorded: bool

    def read(self, part: str) -> dict[str, Verdict]:
        """Return the verdicts of one part of the benchmark by their keys."""
        return dict(self._read_all().get(self.version, {}).get(part, {}))

    def write(self, part: str, key: str, verdict: Verdict) -> None:
        """Add or replace a verdict. An interruption leaves the earlier ones intact."""
        verdicts = self._read_all()
        verdicts.setdefault(self.version, {}).setdefault(part, {})[key] = verdict
        self._path.parent.mkdir(parents=True, exist_ok=True)
        partial = self._path.with_suffix(".partial")
        partial.write_text(json.dumps(verdicts) + "\n")
        partial.replace(self._path)

    @property
    def _path(self) -> Path:
        return RECORDED if self.is_recorded else UNRECORDED

    def _read_all(self) -> Any:
        return json.loads(self._path.read_text()) if self._path.exists() else {}
