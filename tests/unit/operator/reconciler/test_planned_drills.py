"""Tests `spec.drill` through the reconciler."""

from __future__ import annotations

from disttrain_contract.drill import DrillRequest, Fault
from support.harness.cluster_simulator import ClusterSimulator


async def test_agent_receives_fault_before_its_step() -> None:
    sim = ClusterSimulator(drill=[{"fault": "kill-rank", "rank": 1, "atStep": 12}])
    sim.reconciler.may_drill = True
    await sim.until(lambda w: any(a.assignment and a.assignment.drill for a in w.agents.values()))
    (request,) = (a.assignment.drill for a in sim.agents.values() if a.assignment and a.assignment.drill)
    assert request == DrillRequest(Fault.KILL_RANK, 1, at_step=12)
    assert sim.training.step < 12, "the agent waits for the step"
