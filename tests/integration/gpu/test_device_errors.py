"""An NCCL error replaces its rank and an ECC error its pod, in one recovery each and from memory."""

from __future__ import annotations

import pytest

from support.gpu.jobs import parse_results

pytestmark = pytest.mark.torch


def test_broken_rank_is_replaced(gpus):
    run = gpus.run("task", "nccl-error:0:3 ecc:1:7", snapshot_steps=1)
    status = run.wait(1)["status"]
    recoveries = [*status["recovery"]["history"], status["recovery"]["last"]]
    assert [(r["class"], r["rank"], r["source"], r["restoredStep"]) for r in recoveries] == [
        ("DeviceError", 0, "memory", 3),
        ("Hardware", 1, "memory", 7),
    ]
    assert (status["incarnation"], status["attempts"]) == (3, 1)
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("task"))


def test_nccl_error_on_all_ranks_recovers_from_memory(gpus):
    run = gpus.run("hf_trainer", "nccl-error:0:7 nccl-error:1:7", snapshot_steps=1)
    recovery = run.wait(1)["status"]["recovery"]
    assert (recovery["count"], recovery["last"]["restoredStep"]) == (1, 7)
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("hf_trainer"))
