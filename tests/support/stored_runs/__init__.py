"""Runs that each release has stored, which every later version must continue. `write.py` adds those of a release."""

from __future__ import annotations

import json
import re
import tarfile
from pathlib import Path
from typing import Any

import pytest

STEPS = 24
RELEASES = sorted(path.name.removesuffix(".tar.xz") for path in Path(__file__).parent.glob("*.tar.xz"))


def _open(release: str) -> tarfile.TarFile:
    return tarfile.open(Path(__file__).with_name(f"{release}.tar.xz"))


def unpack(release: str, case: str, parent: Path) -> Path:
    """Unpack one of `write.CASES`, and return its folder."""
    with _open(release) as files:
        files.extractall(parent, [each for each in files if Path(each.name).parts[0] == case], filter="data")
    job_file = parent / case / "job.json"
    job_file.write_text(job_file.read_text().replace("BUCKET", str(parent / case / "bucket")))
    return parent / case


def read_result(release: str, case: str) -> dict[str, Any]:
    """Return the final `weights` of a case, or the `status` that it had while it ran."""
    with _open(release) as files:
        return json.load(files.extractfile(f"{case}/result.json"))


def find_stored_step(folder: Path) -> int:
    """Return the step of the newest checkpoint or stored snapshot in a case's folder."""
    return max(int(match[2]) for path in folder.rglob("*") if (match := re.match(r"(step|snapshot)-(\d+)", path.name)))


def assert_continued(log: str, release: str, program: str, step: int) -> None:
    """Assert that a job has trained only the steps after `step`, and has the weights of the release's whole run."""
    if program == "task":  # Its model is tried before the restore.
        log = log[log.index(f"restored from step {step},") :]
    assert step > 0 and log.count("forward pass\n") == STEPS - step
    weights = json.loads(re.findall(r"weights (\[.*\])", log)[-1])
    # Another processor rounds differently.
    assert weights == pytest.approx(read_result(release, f"{program}-finished")["weights"], rel=2e-5)
