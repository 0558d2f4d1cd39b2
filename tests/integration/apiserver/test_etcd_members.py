"""Tests the operator when a three-member etcd loses its leader."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.harness import apiserver
from support.harness.apiserver import ApiServer, EtcdMember
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """Override the shared server with one that has three etcd members."""
    apiserver.require_binaries()
    with apiserver.run_server(tmp_path_factory.mktemp("etcd"), members=3) as instance:
        yield instance


async def find_etcd_leader(harness: OperatorHarness) -> EtcdMember:
    async def find() -> EtcdMember | None:
        return next((m for m in harness.server.members if m.is_leader()), None)

    return await harness.driver.until(find)


async def test_etcd_leader_failure_only_delays_recovery(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    agents = await harness.run_job("mnist", spread=True)
    first = await find_etcd_leader(harness)
    first.kill()
    harness.fail_rank(agents[1], incarnation=1)
    await harness.form_group("mnist", agents, incarnation=2)
    second = await find_etcd_leader(harness)
    assert second is not first
    first.start()
    # Otherwise the operator's lease would also have to outlast this member's start.
    await harness.driver.until(first.is_follower)
    second.kill()  # A quorum now needs the restarted member.
    harness.fail_rank(agents[0], incarnation=2)
    await harness.form_group("mnist", agents, incarnation=3)
    status = (await harness.driver.job("mnist"))["status"]
    assert (status["incarnation"], status["attempts"], status["recovery"]["count"]) == (3, 2, 2), (
        "each failure counts once"
    )
    assert operator.process.poll() is None and operator.is_leader, "the operator was not restarted"
