"""`spec.drill` through the whole operator."""

from __future__ import annotations

from disttrain_contract.drill import DrillRequest, Fault
from support.harness.operator_world import JobSnapshot


async def test_an_agent_hears_of_a_planned_fault_before_its_step_has_come() -> None:
    world = JobSnapshot(drill=[{"fault": "kill-rank", "rank": 1, "atStep": 12}])
    world.reconciler.may_drill = True
    await world.until(lambda w: any(a.told and a.told.drill for a in w.agents.values()))
    (told,) = (a.told.drill for a in world.agents.values() if a.told and a.told.drill)
    assert told == DrillRequest(Fault.KILL_RANK, 1, at_step=12)
    assert world.training.step < 12, "it waits beside the rank"
