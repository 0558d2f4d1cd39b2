"""Tests a real agent on a frozen volume."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.stall import Severity
from support.harness.agent_process import AgentProcess, make_assignment, members, python, until
from support.harness.agent_server import Rig
from support.harness.hanging_disk import HangingDisk

UID = "uid-of-a"
WRITING_RANK = """
import itertools, os, pathlib, time
from disttrain_runtime.rank.heartbeat import Heartbeat, Phase
heartbeat = Heartbeat.from_env(os.environ)
for step in itertools.count():
    heartbeat.enter(Phase.LOADING, step)
    heartbeat.enter(Phase.FORWARD)
    pathlib.Path(os.environ["DISTTRAIN_JOB_DIR"], "step").write_text(str(step))
    print("step", step)
    time.sleep(3600 if pathlib.Path(os.environ["FOLDER"], "hang").exists() else 0.02)
"""


async def test_wait_for_volume_is_no_hang(
    tmp_path: Path, connected_agent: Callable[..., AgentProcess], rig: Rig
) -> None:
    """The limit of a step is shorter than the interval of the probes."""
    with HangingDisk(tmp_path / "volume") as disk:
        agent = connected_agent(replace(python(WRITING_RANK), hang_timeout_seconds=2.0)).start()
        await rig.until(lambda: rig.hub.assign(UID, replace(make_assignment(1), membership=members(1, workers=2))))
        await until(lambda: "step 30" in agent.output, seconds=90)
        with disk.frozen():
            await until(lambda: rig.hub.report_of(UID).report.is_volume_hanging, seconds=60)
        await until(lambda: not rig.hub.report_of(UID).report.is_volume_hanging)
        report = rig.hub.report_of(UID).report
        assert report.state is AgentState.RUNNING and report.transfer_seconds > 0
        assert "hung after" not in agent.output
        (tmp_path / "hang").touch()
        await until(lambda: (s := rig.hub.report_of(UID).report.stall) and s.severity is Severity.HUNG, seconds=90)
