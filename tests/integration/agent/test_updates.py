"""Tests an update of the packages with real agents, the real pip and the real planner."""

from __future__ import annotations

import sys
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from disttrain_contract.env import PipConfig, RunConfig
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import ClaimSpec, ObservedJob, Status
from disttrain_operator.manifests.revision import describe_code
from support.harness import planner_loop
from support.harness.agent_server import Rig
from support.sources import build_wheel, write_files

HOLD = timedelta(hours=1)


def is_installing(status: Status) -> bool:
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    return ready is not None and "installing the packages" in ready.message


async def test_missing_package_is_added_in_the_same_pods(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(tmp_path / "wheels", build_wheel("report_table", "1"))
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "wheels"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("DISTTRAIN_DISABLE", "preloading")  # Each new environment would import torch again.
    monkeypatch.setattr(planner_loop, "ObservedJob", partial(ObservedJob, max_hold=HOLD))
    (script := tmp_path / "train.py").write_text("import report_table\nreport_table.main()\n")
    run = RunConfig(command=(sys.executable, str(script)), independent_workers=True)
    with closing(planner_loop.PlannerLoop(rig, tmp_path, run, workers=2)) as loop:

        def set_packages(*packages: str) -> None:
            job = replace(loop.job, run=replace(run, pip=PipConfig(packages=packages) if packages else None))
            loop.job = replace(job, code=describe_code(job, None))

        spec = replace(loop.job.spec, runs_task=False, claim=ClaimSpec(name="claim"), hold=HOLD)
        loop.job = replace(loop.job, spec=spec)
        set_packages()
        loop.start()
        status = await loop.run_until(lambda s: s.hold)
        assert "add its package to spec.pip" in status.hold.message

        set_packages("reprot-table")
        status = await loop.run_until(lambda s: s.hold and s.revision.number == 1)
        assert "No matching distribution found for reprot-table" in status.hold.message

        set_packages("report-table")
        await loop.run_until(lambda s: is_installing(s) and s.hold is None)
        status = await loop.run_until(lambda s: s.completion_time)
        assert (status.state, status.replacing) == ("Succeeded", ())
        assert all("script of report_table 1" in agent.output for agent in loop.agents)
