"""Reads what a generated script has printed and written, under either launcher."""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path

import torch

from benchmarks.no_harm.generated.judge import RunRecord, parse_restarts


def read_record(folder: Path, exit_code: int | None, *, is_exact: bool) -> RunRecord:
    """Return the record of the run in a folder. The exit code is None if the launcher did not end in time."""
    log = (folder / "log").read_text(errors="replace")
    printed = re.findall(r'result: (\{"trials".*?"end": true\})', log)
    result = json.loads(printed[-1]) if printed else {"trials": []}
    return RunRecord(
        has_succeeded=exit_code == 0,
        has_hung=exit_code is None,
        weights=[trial["weights"] for trial in result["trials"]],
        messages=sum(trial.get("messages", 0) for trial in result["trials"]),
        files=read_files(folder / "work", is_exact=is_exact),
        foreign_rows=frozenset(path.name.partition("-")[2] for path in folder.glob("events/*-other-*")),
        restarts=parse_restarts(log),
    )


def read_files(work: Path, *, is_exact: bool) -> dict[str, frozenset[str]]:
    """Return the rows of each file. The dated folders of all starts count as one folder.

    Unless the script is exact, its scores and weights vary, so a row is only the number of its step.
    """
    files: dict[str, frozenset[str]] = {}
    for path in work.rglob("*"):
        if path.is_file() and path.suffix not in (".py", ".pyc", ".lock"):
            name = re.sub(r"-\d{8}-\d{6}", "", str(path.relative_to(work)))
            rows = _read_rows(path)
            if not is_exact:
                rows = [match[1] for row in rows if (match := re.match(r"(\d+)([ ,]|$)", row))]
            files[name] = files.get(name, frozenset()).union(rows)
    return files


def _read_rows(path: Path) -> list[str]:
    if path.parent.name.startswith("checkpoint-") or path.suffix == ".ckpt":
        return []  # The checkpoints of the frameworks contain times and paths.
    try:
        if path.suffix == ".pt":
            weights = [(name, tensor.tolist()) for name, tensor in sorted(torch.load(path)["model"].items())]
            return [hashlib.sha256(repr(weights).encode()).hexdigest()]
        if path.suffix == ".json":
            return [f"{key},{value}" for key, value in json.loads(path.read_text()).items()]
        return path.read_text().splitlines()
    except Exception:  # A damaged file has no content, whichever error its reader raises.
        return []
