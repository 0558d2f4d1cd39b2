"""Tests that new processes continue exactly from `ZeroState`, for each stage and precision of DeepSpeed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import SCRIPTS, build_environment

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("overlay", ["deepspeed", pytest.param("deepspeed-0.19", marks=pytest.mark.release)])
def test_new_processes_continue_exactly(tmp_path: Path, overlay: str) -> None:
    env = build_environment()
    env["PYTHONPATH"] = f"{ensure_overlay(overlay)}{os.pathsep}{env['PYTHONPATH']}"
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    for mode in ("save", "load"):
        subprocess.run([*launcher, SCRIPTS / "zero_engines.py", mode, tmp_path], env=env, check=True)
    for rank in range(2):
        saved, loaded = (json.loads((tmp_path / f"{mode}-{rank}.json").read_text()) for mode in ("save", "load"))
        assert loaded["trained"] == saved["trained"]
        for error in loaded["reordered"]:
            assert "master weights 0 (a.bias, b.bias" in error
        assert "gradient_clipping is 0.5 instead of 2.0" in loaded["overridden"]
        assert "the loss scale is dynamic instead of 1" in loaded["overridden"]
        features = [text.partition(" of its ")[2] for text in loaded["obstacles"]]
        assert features == ["NVMe offload", "MoE layers", "PipelineEngine"]
