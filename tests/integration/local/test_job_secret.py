"""Trainer and Lightning scripts send no state to a replacement that lacks the secret from the agent's stream."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.harness.local_run import LocalRun, reference_digests, with_fault

pytestmark = [pytest.mark.torch, pytest.mark.more]

LOSE_SECRET = 'if [ "$DISTTRAIN_INCARNATION:$RANK" = 2:1 ]; then export DISTTRAIN_JOB_SECRET=guess; fi; exec "$@"'


@pytest.mark.parametrize(
    ("script", "options", "reference_options"),
    [("hf_trainer.py", (), ()), ("lightning_fit.py", ("--num-nodes", "2"), ("--devices", "2"))],
    ids=["Trainer", "Lightning"],
)
def test_replacement_with_wrong_secret_is_refused(
    tmp_path: Path, script: str, options: tuple[str, ...], reference_options: tuple[str, ...]
) -> None:
    command = ["sh", "-c", LOSE_SECRET, "sh", *with_fault("kill", 1, 25, script, *options)]
    with LocalRun(tmp_path, command, workers=2, snapshot_steps=1) as run:
        status = run.wait()["status"]

    assert "does not have the job's secret" in run.log
    assert (status["state"], status["incarnation"]) == ("Succeeded", 3)
    assert re.findall(r"(resuming at|restored from) step (\d+)", run.log) == [("resuming at", "24")]
    assert run.digests == reference_digests(script, *reference_options)
