"""A task takes new arguments and edited code from every source of state, unless a new job has not asked for them."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import RecoveryReport
from disttrain_contract.strategy import Parallelism, StrategyConfig
from support.harness.gloo_ranks import Ranks

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(("source", "step"), [("memory", 4), ("volume", 3)])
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


@pytest.mark.parametrize(("edit", "is_refused"), [("RATE = 0.5", True), ("RATE = 0.01  # A comment.", False)])
def test_new_job_continues_only_the_same_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, edit: str, is_refused: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    run = RunConfig(entrypoint="mounted:build", checkpoint=CheckpointConfig(every_steps=3, asynchronous=False))
    for number, line in enumerate(["RATE = 0.01", edit], 1):
        Path("mounted.py").write_text(f"from support.tasks import rates\n{line}\ndef build(): return rates.build(RATE)")
        with Ranks(tmp_path, run, 1, job_dir=tmp_path / "job", uid=f"uid-{number}", incarnation=number) as ranks:
            codes = ranks.wait_for_exit()
    if is_refused:
        failure = ranks.reports.failure(0)
        assert failure.failure_class is FailureClass.RUN_CHANGED and "the edit of mounted.py" in failure.message
    else:
        assert codes == [0] and ranks.reports.restores[-1].step == 3


def test_unchanged_task_with_sliced_dropout_repeats_its_steps(tmp_path: Path) -> None:
    run = RunConfig(entrypoint="support.tasks.rates:build", strategy=StrategyConfig(parallelism=Parallelism(tensor=2)))
    with Ranks(tmp_path, run, 2, job_dir=tmp_path / "job", supervised=True, snapshot_steps=4) as ranks:
        ranks.wait_for_failure(0)
        ranks.restart(2)
        assert ranks.wait_for_exit() == [0, 0]
    report = ranks.reports.of(RecoveryReport)[-1]
    assert report.step == 4 and not (report.unchecked or report.not_restored or report.difference)
