"""An update gives a task new arguments, which take effect from every source of state."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import RecoveryReport
from support.cases import more
from support.harness.gloo_ranks import Ranks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


@pytest.mark.parametrize(("source", "step"), [("memory", 4), *more(("volume", 3))])
def test_new_rate_takes_effect(tmp_path: Path, source: str, step: int) -> None:
    checkpoint = CheckpointConfig(every_steps=3, asynchronous=False)
    run = RunConfig(entrypoint="support.tasks.rates:build", checkpoint=checkpoint, snapshot_every_steps=4)
    with Ranks(tmp_path, run, 1, job_dir=tmp_path / "job", supervised=True, snapshot_steps=4) as ranks:
        ranks.wait_for_failure(0)
        if source == "volume":
            ranks.kill(0)
        ranks._env |= {env.RUN: json.dumps(asdict(replace(run, args=("--rate=0.5",)))), env.REVISION: "1"}
        ranks.restart(2)
        assert ranks.wait_for_exit() == [0]
    restore, report = ranks.reports.restores[-1], ranks.reports.of(RecoveryReport)[-1]
    assert (restore.source, restore.step) == (source, step)
    rates = re.findall(r"rate=(\S+)", (tmp_path / "rank-0.log").read_text())
    assert rates[step - 8 :] == ["0.5"] * (8 - step)
    assert not report.not_restored and not report.difference
