"""An etcd of three members, as clusters have that must not stop: it loses the one that leads."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.harness import apiserver as own_apiserver
from support.harness.apiserver import ApiServer, Member
from support.harness.operator_stage import Stage

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """In the place of the one that all other stories share."""
    own_apiserver.require_binaries()
    with own_apiserver.run_server(tmp_path_factory.mktemp("etcd"), members=3) as made:
        yield made


async def leader(stage: Stage) -> Member:
    async def found() -> Member | None:
        return next((m for m in stage.server.members if m.is_leader()), None)

    return await stage.player.until(found)


@pytest.mark.more
async def test_an_etcd_whose_leader_dies_and_comes_back_costs_a_job_nothing_but_time(stage: Stage) -> None:
    operator = stage.operator()
    agents = await stage.running("mnist")
    first = await leader(stage)
    first.kill()
    stage.fails(agents[1], incarnation=1)
    await stage.formed("mnist", agents, incarnation=2)
    second = await leader(stage)
    assert second is not first
    first.start()
    await stage.player.until(first.follows)  # else the operator's lease would have to outlast its start, too
    second.kill()  # the one that was away must have caught up: two of three are needed
    stage.fails(agents[0], incarnation=2)
    await stage.formed("mnist", agents, incarnation=3)
    status = (await stage.player.job("mnist"))["status"]
    assert (status["incarnation"], status["attempts"], status["recovery"]["count"]) == (3, 2, 2), "each once"
    assert operator.process.poll() is None and operator.is_leader, "the same operator"
