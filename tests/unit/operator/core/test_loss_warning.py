"""Tests when the warning about a loss spike ends."""

from __future__ import annotations

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import LossSpike, Progress, Restore
from disttrain_operator.core.model import Pod
from support.snapshots import CommandJob, crashed, failed, make_pod

SPIKE = LossSpike(step=100, loss=9.0, recent_maximum=1.0)


def train(incarnation: int, step: int, restore: Restore, spike: LossSpike | None) -> Pod:
    progress = Progress(step=step, loss_spike=spike)
    return make_pod(0, Report(incarnation=incarnation, state=AgentState.RUNNING, progress=progress, restore=restore))


@pytest.mark.parametrize(
    ("kind", "restored_step", "spike", "stays"),
    [
        pytest.param(FailureClass.NON_FINITE, 96, None, False, id="healed"),
        pytest.param(FailureClass.SIGNAL, 50, None, False, id="not repeated"),
        pytest.param(FailureClass.SIGNAL, 50, SPIKE, True, id="repeated"),
        pytest.param(FailureClass.SIGNAL, 96, None, True, id="too early to notice"),
        pytest.param(FailureClass.NON_FINITE, 100, None, True, id="part of the restored state"),
    ],
)
def test_warning_ends_if_spike_is_undone(
    kind: FailureClass, restored_step: int, spike: LossSpike | None, stays: bool
) -> None:
    job = CommandJob(workers=1)
    job.plan(10, train(1, 104, Restore(step=0, source="none"), SPIKE))
    job.plan(20, crashed(0, failure=failed(kind=kind)))
    restore = Restore(step=restored_step, source="memory")
    job.plan(30, train(2, 100, restore, None))
    assert [warning.reason for warning in job.status.warnings] == ["LossSpike"]
    job.plan(40, train(2, 110, restore, spike))
    assert [warning.reason for warning in job.status.warnings] == (["LossSpike"] if stays else [])
