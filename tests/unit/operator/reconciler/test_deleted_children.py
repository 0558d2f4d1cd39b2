"""Tests that the periodic lookup recreates the deleted Service or claim of a running job."""

from __future__ import annotations

import pytest

from disttrain_operator.kube.kinds import CLAIMS, SERVICES, Kind
from support.harness.cluster_simulator import ClusterSimulator

FIVE_MINUTES = 300 + 10
"""In rounds of one second, with a margin."""


@pytest.mark.parametrize(
    ("kind", "name"), [(SERVICES, "mnist"), (CLAIMS, "mnist-checkpoints")], ids=["service", "claim"]
)
async def test_deleted_child_is_recreated_without_restart(kind: Kind, name: str) -> None:
    sim = ClusterSimulator(steps=1000)
    await sim.until(lambda w: w.training.step >= 3)
    sim.kube.remove(kind, "team", name)
    await sim.until(lambda w: name in w.kube.named(kind), rounds=FIVE_MINUTES)
    step = sim.training.step
    await sim.until(lambda w: w.training.step >= step + 3)
    assert (sim.status.incarnation, sim.status.recoveries, sim.status.attempts) == (1, 0, 0)
    assert [w.name for w in sim.kube.writes if w.kind == kind.plural] == [name, name], "created exactly twice"
