"""Tests the exit codes and failure reports of a worker that fails before it trains."""

from __future__ import annotations

import json
import logging
import os
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract import env as contract
from disttrain_contract.env import RunConfig
from disttrain_contract.messages import Failure
from disttrain_contract.rank_protocol import decode_rank_message
from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from disttrain_runtime.distributed import rendezvous
from disttrain_runtime.distributed.group import leave_group
from disttrain_runtime.errors import NoGpuError
from disttrain_runtime.worker import main

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("restore_signal_handlers")]


@pytest.fixture(autouse=True)
def _restore_log_propagation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("disttrain_runtime"), "propagate", True)


def test_unknown_config_field_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([], {contract.RUN: json.dumps({"entrypoint": "a:b", "newer_field": 1})}) == 64
    assert "newer_field" in capsys.readouterr().err


def test_unusable_gpus_do_not_fall_back_to_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rendezvous, "count_visible_gpus", lambda _: 8)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(NoGpuError, match=r"8 GPUs.*can use none of them"):
        rendezvous.select_device(cast(Any, SimpleNamespace(local_rank=0)))


def test_invalid_command_line_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--entrypoint", "a:b", "--every-steps", "5"], {}) == 64
    assert "there is no volume or checkpoint directory" in capsys.readouterr().err


def run_worker(run: RunConfig, tmp_path: Path) -> tuple[int, list[Any]]:
    """Run a worker in this process, and return its exit code and its messages to the agent."""
    reader, writer = os.pipe()
    code = main(
        [], {contract.RUN: json.dumps(asdict(run)), contract.REPORT_FD: str(writer), contract.JOB_DIR: str(tmp_path)}
    )
    leave_group()  # A worker that has failed simply exits.
    os.close(writer)
    with os.fdopen(reader, "rb") as lines:
        return code, [decode_rank_message(line)[1] for line in lines]


def test_import_failure_is_reported_as_entrypoint_error(tmp_path: Path) -> None:
    code, (failure,) = run_worker(RunConfig(entrypoint="no_such_package.task:build"), tmp_path)
    assert code == 64
    assert isinstance(failure, Failure)
    assert (failure.failure_class, failure.exit_code) == ("EntrypointError", 64)
    assert failure.message.startswith("entrypoint 'no_such_package.task:build': there is no module 'no_such_package'")
    assert failure.traceback == ""


def test_missing_data_file_is_code_error_with_traceback(tmp_path: Path) -> None:
    code, (failure,) = run_worker(RunConfig(entrypoint="support.tasks.basic:build_without_data"), tmp_path)
    assert (code, failure.failure_class) == (1, "CodeError")
    assert failure.message == "FileNotFoundError: /data/train.bin is not there"
    assert "in build_without_data" in failure.traceback


def test_unknown_method_is_named(tmp_path: Path) -> None:
    code, (failure,) = run_worker(
        RunConfig(
            entrypoint="support.tasks.basic:build",
            strategy=StrategyConfig(synchronization=Synchronization(method="telepathy")),
        ),
        tmp_path,
    )
    assert (code, failure.failure_class) == (64, "EntrypointError")
    assert "'telepathy' is unknown to this runtime. Use one of: allReduce" in failure.message


def test_invalid_strategy_is_refused_without_api_server(tmp_path: Path) -> None:
    strategy = StrategyConfig(
        synchronization=Synchronization(method="modelAveraging"), compression=Compression(method="topK", rank=2)
    )
    code, (failure,) = run_worker(RunConfig(entrypoint="support.tasks.basic:build", strategy=strategy), tmp_path)
    assert (code, failure.failure_class) == (64, "EntrypointError")
    assert failure.message.startswith("strategy: compression.rank is for powerSGD")


def test_failure_before_any_state_has_no_step(tmp_path: Path) -> None:
    """Otherwise a job that cannot open its volume would be reported to have failed at step 0."""
    (tmp_path / "file").touch()
    _, messages = run_worker(RunConfig(entrypoint="support.tasks.basic:build"), tmp_path / "file" / "job")
    (failure,) = (message for message in messages if isinstance(message, Failure))
    assert (failure.failure_class, failure.step) == ("Storage", None)


def test_job_without_entrypoint_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([], {contract.RUN: json.dumps({"command": ["python"]})}) == 64
    assert "no entrypoint" in capsys.readouterr().err
