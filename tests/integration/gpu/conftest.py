"""Fixtures for the tests that run on the simulated GPU, or on real GPUs in `make test-gpu`."""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from support.gpu.jobs import USES_REAL_GPUS, GpuJobs, build_gpu_environment, count_gpus
from support.harness.local_run import WORKER_PYTHON, build_environment


def pytest_configure() -> None:
    if USES_REAL_GPUS and not count_gpus():
        raise pytest.UsageError(
            "no tests ran: they need an NVIDIA GPU, and this machine has none. "
            "Check nvidia-smi and CUDA_VISIBLE_DEVICES, or use the simulated GPU with make test-all PARTS=gpu."
        )


@pytest.fixture(scope="session")
def call_on_gpus() -> Iterator[Callable[..., Any]]:
    """Return `call(function, *args)`, which runs in a process whose fork server starts ranks that see two GPUs."""
    if sys.executable != WORKER_PYTHON:
        pytest.skip("its ranks are forked from pytest, so it needs TEST_WORKER_PYTHON=.venv/bin/python")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        with mock.patch.dict(os.environ, build_environment(build_gpu_environment())):
            executor.submit(os.getpid).result()  # The first call starts the process.
        yield lambda function, *args: executor.submit(function, *args).result()


@pytest.fixture
def gpus(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> GpuJobs:
    """Return a runner of local jobs. Set TEST_GPU_REFERENCES to a folder to reuse undisturbed runs across sessions."""
    base = tmp_path_factory.getbasetemp()
    shared = base if worker_id == "master" else base.parent
    return GpuJobs(tmp_path, Path(os.environ.get("TEST_GPU_REFERENCES", shared / "undisturbed")))
