"""Tests real groups on a network that corrupts packets or is partitioned."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from safetensors.numpy import load_file

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Restore
from support.harness.faulty_network import FaultyNetwork, Noise
from support.harness.gloo_ranks import Ranks, StepGate
from support.scenarios.basic import expected_ledger
from support.scenarios.recovery import TASK, WORLD

pytestmark = pytest.mark.torch


@pytest.fixture
def network() -> Iterator[FaultyNetwork]:
    network = FaultyNetwork(WORLD)
    yield network
    network.close()


TO, FROM = ((0, 2), (1, 2)), ((2, 0), (2, 1))


@pytest.mark.parametrize("directions", [(*TO, *FROM), FROM], ids=["both ways", "from it"])
def test_group_continues_without_partitioned_rank(
    tmp_path: Path, network: FaultyNetwork, directions: tuple[tuple[int, int], ...]
) -> None:
    """No connection closes, so only the agents end the wait."""
    gate = StepGate(tmp_path, 7)
    config = replace(
        TASK, entrypoint="support.tasks.basic:build_ledger", args=(f"--gate_dir={tmp_path}", "--trigger_steps=[7]")
    )
    with Ranks(
        tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True, network=network, snapshot_steps=1
    ) as ranks:
        gate.wait_for_rank()
        network.partition(*directions)
        gate.open()
        gate.remove()
        ranks.restart(incarnation=2, members=(0, 1))
        ranks.wait_for(lambda _, body: isinstance(body, Restore) and body == Restore(step=7, source="memory"))
        ranks.processes[0].join(60)
        assert ranks.processes[0].exitcode == 0, ranks.output(0)
        if directions == FROM:  # It sees the others close their connections.
            ranks.wait_for_failure(2)
        else:
            assert ranks.processes[2].is_alive(), "it waits for a group that is gone"
    seen = load_file(tmp_path / "job" / "checkpoints" / "step-00000018" / "model.safetensors")["seen"]
    assert abs(seen - expected_ledger(44, 8, 18).numpy()).max() < 1e-5


def test_partitioned_rank_zero_rejoins_as_another_rank(tmp_path: Path, network: FaultyNetwork) -> None:
    """Rank 0 is partitioned off, and the other two continue as a new group.

    When the partition heals, its connections are reset and it joins the third group as the last rank.
    """
    gate = StepGate(tmp_path, 7)
    config = replace(
        TASK, entrypoint="support.tasks.basic:build_ledger", args=(f"--gate_dir={tmp_path}", "--trigger_steps=[7]")
    )
    with Ranks(
        tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True, network=network, snapshot_steps=1
    ) as ranks:
        gate.wait_for_rank()
        network.partition((0, 1), (0, 2), (1, 0), (2, 0))
        gate.open()
        ranks.restart(incarnation=2, members=(1, 2))
        gate.wait_for_rank()  # They have trained in the meantime.
        network.partition()
        ranks.wait_for_failure(0)
        gate.remove()
        ranks.restart(incarnation=3, members=(1, 2, 0))
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(1)
    none, second, third = ranks.reports.restores
    assert (none.source, second) == ("none", Restore(step=7, source="memory"))
    assert third.source == "memory" and third.step == 14
    assert [(c.step, c.incarnation) for c in ranks.reports.checkpoints] == [(18, 3)]
    seen = load_file(tmp_path / "job" / "checkpoints" / "step-00000018" / "model.safetensors")["seen"]
    assert abs(seen - expected_ledger(44, 8, 18).numpy()).max() < 1e-5


def test_corrupted_gradient_is_detected_before_saving(tmp_path: Path, network: FaultyNetwork) -> None:
    """The corruption passes TCP's checksum, so only the comparison of replicas can detect it."""
    network.fault = noise = Noise(1)
    gate = StepGate(tmp_path, 7)
    config = replace(
        TASK,
        args=(*TASK.args, "--width=40000", "--norm=false", f"--gate_dir={tmp_path}", "--trigger_steps=[7]", "--rank=1"),
    )
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", network=network) as ranks:
        gate.wait_for_rank()
        noise.on = True
        gate.open()
        assert ranks.wait_for_exit() == [1] * WORLD, ranks.output(0)
    assert noise.changed
    classes = [ranks.reports.failure(rank).failure_class for rank in range(WORLD)]
    assert FailureClass.DIVERGENCE in classes and set(classes) <= {FailureClass.DIVERGENCE, FailureClass.NETWORK}
    assert ranks.reports.checkpoints == []
