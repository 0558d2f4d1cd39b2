"""Checks that the tests of a program's own loops share."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from pathlib import Path

import pytest
from safetensors.torch import load_file

from support.cli import run_cli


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
