"""Stores the verdict of each script for each version of the code."""

from __future__ import annotations

import hashlib
import json
import subprocess
from dataclasses import dataclass
from typing import Any, TypedDict

from benchmarks.no_harm.generated.recipes import Recipe
from benchmarks.no_harm.generated.source import render_script
from dev.access import REPOSITORY

FIRST_RECORDED_SEED = 10_000
VERDICTS = REPOSITORY / "build/no-harm/verdicts.json"
_ROOTS = ("operator", "trainer_image")


class Verdict(TypedDict):
    """The harms and facts of a run, and for each restart the step that it had reached and from which it continued."""

    labels: list[str]
    restarts: list[str]


def name_version() -> str:
    """Return the short ID of HEAD, with a digest of any uncommitted changes to the product."""
    name = _run_git("rev-parse", "--short=8", "HEAD")
    new_files = _run_git("ls-files", "--others", "--exclude-standard", *_ROOTS).splitlines()
    changes = _run_git("diff", "HEAD", "--", *_ROOTS).encode()
    changes += b"".join((REPOSITORY / file).read_bytes() for file in new_files)
    return f"{name}+{hashlib.sha256(changes).hexdigest()[:6]}" if changes else name


def _run_git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=REPOSITORY, text=True).strip()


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
