"""Fixtures for the tests that run on the simulated GPU, or on real GPUs in `make test-gpu`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.gpu.jobs import GpuJobs


@pytest.fixture
def gpus(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> GpuJobs:
    """Return a runner of local jobs. Set TEST_GPU_REFERENCES to a folder to reuse undisturbed runs across sessions."""
    base = tmp_path_factory.getbasetemp()
    shared = base if worker_id == "master" else base.parent
    return GpuJobs(tmp_path, Path(os.environ.get("TEST_GPU_REFERENCES", shared / "undisturbed")))
