"""Tests the demo that `make demo` runs for a user without root."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from dev.demo import __main__ as demo
from dev.demo import local
from support.harness.local_run import build_environment


@pytest.mark.torch
def test_demo_without_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(local, "OUTPUT_DIR", tmp_path / "demo")
    monkeypatch.setattr("dev.cluster.cli.succeeds", lambda _: False)  # Docker is not available.
    for name, value in (build_environment() | {"KUBECONFIG": "", "DISTTRAIN_CLUSTER": ""}).items():
        monkeypatch.setenv(name, value)
    code, output = demo.main(), capfd.readouterr().out
    assert code == 0, output
    assert "This demo therefore uses `disttrain run --local`" in output


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_check_names_missing_capability() -> None:
    command = ["setpriv", "--bounding-set", "-net_admin", sys.executable, "-m", "dev.cluster", "check"]
    env = build_environment({"DISTTRAIN_CLUSTER": "local"})
    result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 77
    assert "root lacks CAP_NET_ADMIN" in result.stdout or "cannot store container images" in result.stdout
