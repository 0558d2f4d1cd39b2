"""Which finished workers leave the mark that makes the next job of their name start from step 0."""

import asyncio
from types import SimpleNamespace

import pytest

from disttrain_contract.env import RunConfig
from disttrain_contract.messages import RESULT_NOT_STORED, CheckpointProblem
from disttrain_runtime.agent.reporting.success import record_success
from disttrain_runtime.checkpoint.job_success import has_succeeded


@pytest.mark.parametrize(("reason", "is_marked"), [(None, True), ("DiskFull", True), (RESULT_NOT_STORED, False)])
def test_job_without_a_stored_result_can_be_continued(tmp_path, reason, is_marked):
    worker = SimpleNamespace(checkpoint_mount=str(tmp_path), job="train", job_uid="uid", run=RunConfig())
    problem = reason and CheckpointProblem(step=2, reason=reason, message="it is full")
    asyncio.run(record_success(worker, SimpleNamespace(incarnation=1, workers=1), 0, problem))
    assert has_succeeded(tmp_path / "train", "uid") == is_marked
