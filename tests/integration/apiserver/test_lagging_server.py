"""Two API servers behind one address, as clusters have them, and one of them hears seconds late what etcd knows."""

from __future__ import annotations

import asyncio
import json
import ssl
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from support.harness import apiserver as own_apiserver
from support.harness.apiserver import ApiServer, Part
from support.harness.operator_stage import Stage
from support.harness.relay import Relay

pytestmark = [pytest.mark.server, pytest.mark.timeout(500)]

INITIAL_SYNC_TIMEOUT_SECONDS = 1.5
JOB = "/apis/disttrain.dev/v1alpha1/namespaces/team/disttrainjobs?resourceVersion=0"
"""From the server's own memory, as a watch begins."""


class Pair:
    """`both` is the address that everybody uses. `behind` is the server whose etcd can be made late."""

    def __init__(self, first: ApiServer, behind: ApiServer, etcd: Relay, balancer: Relay, folder: Path) -> None:
        self.both = replace(first, folder=folder, port=balancer.port)
        self.first, self.behind, self.etcd, self.balancer = first, behind, etcd, balancer


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    own_apiserver.require_binaries()
    with own_apiserver.run_server(tmp_path_factory.mktemp("first")) as first:
        etcd = Relay([first.etcd.port])
        folder, port = tmp_path_factory.mktemp("second"), own_apiserver.free_ports(1)[0]
        command = own_apiserver.apiserver(first.folder, [f"http://127.0.0.1:{etcd.port}"], port)
        behind = replace(first, folder=folder, port=port, api=Part(command, folder / "apiserver.log"))
        balancer = Relay([first.port, port])
        behind.api.start()
        try:
            behind.ready()
            yield Pair(first, behind, etcd, balancer, tmp_path_factory.mktemp("both"))
        finally:
            behind.api.kill()
            balancer.close()
            etcd.close()


@pytest.fixture(scope="module")
def server(pair: Pair) -> ApiServer:
    """In the place of the one that all other stories share."""
    return pair.both


@pytest.fixture
def late(pair: Pair) -> Iterator[None]:
    pair.etcd.late = INITIAL_SYNC_TIMEOUT_SECONDS
    yield
    pair.etcd.late = 0.0


def incarnation_at(server: ApiServer) -> int:
    """As far as this server knows."""
    asked = urllib.request.Request(
        f"https://127.0.0.1:{server.port}{JOB}", headers={"Authorization": "Bearer admin-token"}
    )
    with urllib.request.urlopen(asked, timeout=20, context=ssl._create_unverified_context()) as answer:
        (job,) = json.load(answer)["items"]
    return int(job["status"]["incarnation"])


def is_late(pair: Pair, incarnation: int) -> bool:
    """Whether the second server does not know of it when the first one does."""
    while incarnation_at(pair.first) < incarnation:
        time.sleep(0.02)
    return incarnation_at(pair.behind) < incarnation


@pytest.mark.more
async def test_a_server_that_is_behind_costs_a_job_no_pod_and_no_second_charge(
    pair: Pair, stage: Stage, late: None
) -> None:
    stage.operator()
    agents = await stage.running("mnist")
    before = {pod["metadata"]["uid"] for pod in await stage.player.pods("mnist")}
    for incarnation in (1, 2):
        stage.fails(agents[incarnation % 2], incarnation)
        assert await asyncio.to_thread(is_late, pair, incarnation + 1)
        await stage.formed("mnist", agents, incarnation + 1)
    status = (await stage.player.job("mnist"))["status"]
    assert (status["incarnation"], status["attempts"], status["recovery"]["count"]) == (3, 2, 2), "each once"
    assert {pod["metadata"]["uid"] for pod in await stage.player.pods("mnist")} == before
    assert all(count > 1 for count in pair.balancer.taken.values()), "both were asked"
