"""Stores the verdict of each script for each version of the code."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from typing import Any, TypedDict

from benchmarks.no_harm.generated.recipes import Recipe
from benchmarks.no_harm.generated.source import render_script
from dev.access import REPOSITORY

FIRST_RECORDED_SEED = 10_000
VERDICTS = REPOSITORY / "build/no-harm/verdicts.json"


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
    """The verdicts of one version, in a file of `build/`."""

    version: str

    def read(self, part: str) -> dict[str, Verdict]:
        """Return the verdicts of one part of the benchmark by their keys."""
        return dict(self._read_all().get(self.version, {}).get(part, {}))

    def write(self, part: str, key: str, verdict: Verdict) -> None:
        """Add or replace a verdict. An interruption leaves the earlier ones intact."""
        verdicts = self._read_all()
        verdicts.setdefault(self.version, {}).setdefault(part, {})[key] = verdict
        VERDICTS.parent.mkdir(parents=True, exist_ok=True)
        partial = VERDICTS.with_suffix(".partial")
        partial.write_text(json.dumps(verdicts) + "\n")
        partial.replace(VERDICTS)

    def _read_all(self) -> Any:
        return json.loads(VERDICTS.read_text()) if VERDICTS.exists() else {}
