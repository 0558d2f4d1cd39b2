"""Checks that the tests of a program's own loops share."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from pathlib import Path

import pytest
from safetensors.torch import load_file

from disttrain_contract.messages import Instrumentation, RecoveryReport, Restore, merge_not_recoverable
from support.cli import run_cli
from support.harness.script_job import ScriptJob


def assert_all_restored(job: ScriptJob, *, repeated_steps: list[int]) -> None:
    """Assert that every recovery restored all state, and how many steps after each had their earlier losses."""
    found: list[int | None] = []
    for body in job.reports.of(object, 0):
        if isinstance(body, Restore) and body.step:
            found.append(None)
        elif isinstance(body, RecoveryReport):
            assert body.checked and not (body.not_restored or body.unchecked or body.doubt or body.difference), body
            found[-1] = body.repeated_steps
    assert found == repeated_steps, f"the restores {job.restores} have repeated {found} steps"
    assert not job.recovery.is_comparing, job.recovery


def list_not_restored(job: ScriptJob) -> list[str]:
    """Return the state that any recovery has not restored."""
    return sorted({name for report in job.reports.of(RecoveryReport) for name in report.not_restored})


def find_unrecoverable(job: ScriptJob) -> tuple[str, ...] | None:
    """Return what a recovery would lose by each rank's last test, or None without a test or without protection."""
    latest = {
        rank: body
        for rank, _, body in job.reports.messages
        if isinstance(body, Instrumentation) and (body.not_recoverable is not None or body.is_unprotected)
    }.values()
    return None if any(each.is_unprotected for each in latest) else merge_not_recoverable(latest)


def assert_forward_state(log: str, control: str, counts: list[int]) -> None:
    """Assert that both ranks of `forward_state.py` have ended with these counts, and with the control's losses."""
    found, expected = (dict(re.findall(r"counts rank=(\d) (.*)", text)) for text in (log, control))
    assert [line.partition(" loss")[0] for line in found.values()] == [str(counts)] * 2, found
    assert found == expected, (found, expected)


def assert_export(
    job_dir: Path, digests: Mapping[int, str], prefixes: list[tuple[str, ...]] | None, capfd: pytest.CaptureFixture[str]
) -> None:
    """Assert that the tensors with `prefixes[r]` are those of rank r of `parallel_loop.py`, or else a refusal."""
    target = job_dir.with_name("model")
    result = run_cli(["export", str(job_dir), str(target)], capfd)
    if prefixes is None:
        assert result.code and "the ranks have different values of" in result.err, result
        assert not (target / "model.safetensors").exists()
        return
    assert result.code == 0, result.err
    weights = sorted(load_file(target / "model.safetensors").items())
    for rank, own in enumerate(prefixes):
        values = [tensor.tolist() for name, tensor in weights if name.startswith(own)]
        assert hashlib.sha256(repr(values).encode()).hexdigest()[:16] == digests[rank]
