"""Tests that `make test-gpu` ends with a report, however pytest ends."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from dev import gpu_report

TESTS = """
import os, pytest
def test_passes(): assert os.environ["TEST_GPUS"] == "real"
def test_fails(): raise RuntimeError("weights differ")
def test_skips(): pytest.skip("needs 4 GPUs")
def test_interrupts(): raise KeyboardInterrupt
def test_exits(): os._exit(9)
"""


@pytest.mark.parametrize(
    ("selection", "code", "expected"),
    [
        ("passes or skips", 0, "1 passed, 0 failed, 1 skipped\n  SKIPPED 1: needs 4 GPUs"),
        ("fails", 1, "0 passed, 1 failed, 0 skipped\n  FAILED test_some::test_fails: RuntimeError: weights differ"),
        ("passes or interrupts", 2, "1 passed, 0 failed"),
        ("exits", 9, "no results"),
    ],
    ids=["success", "failure", "interruption", "exit"],
)
def test_report_is_last(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    selection: str,
    code: int,
    expected: str,
) -> None:
    (tmp_path / "test_some.py").write_text(TESTS)
    (tmp_path / "torch.py").write_text("raise ImportError('no libcuda')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    variables = {"PATH": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "NCCL_DEBUG": "INFO", "HF_TOKEN": "hidden"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert gpu_report.main(["-k", selection]) == code
    _, report, rest = capfd.readouterr().out.split("```")
    assert f"Tests: {expected}" in report and rest == "\n"
    assert "cannot run nvidia-smi" in report and "no libcuda" in report
    assert "NCCL_DEBUG=INFO" in report and "hidden" not in report


@pytest.mark.parametrize(
    ("answer", "is_chosen", "is_used"),
    [("echo True", False, True), ("echo False", False, False), ("exit 1", False, False), ("exit 1", True, True)],
)
def test_workers_use_the_machines_python_if_it_sees_a_gpu(
    tmp_path: Path, answer: str, is_chosen: bool, is_used: bool
) -> None:
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{answer}")
    python.chmod(0o755)
    environment = {"PATH": str(tmp_path), "TEST_WORKER_PYTHON": str(python) * is_chosen}
    assert gpu_report.select_worker_python(environment) == (str(python) if is_used else sys.executable)


def test_missing_python_is_refused() -> None:
    with pytest.raises(SystemExit, match="TEST_WORKER_PYTHON is /no/python"):
        gpu_report.select_worker_python({"TEST_WORKER_PYTHON": "/no/python"})
