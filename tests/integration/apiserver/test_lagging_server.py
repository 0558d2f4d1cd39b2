"""Tests the operator with two load-balanced API servers, one of which lags behind etcd by seconds."""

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

from dev.ports import allocate_port
from support.harness import apiserver
from support.harness.apiserver import ApiServer, ServerProcess
from support.harness.operator_harness import OperatorHarness
from support.harness.relay import Relay

pytestmark = pytest.mark.server

LAG_SECONDS = 1.5
JOB = "/apis/disttrain.dev/v1alpha1/namespaces/team/disttrainjobs?resourceVersion=0"
"""With resourceVersion=0 the server answers from its watch cache, as it does when a watch starts."""


class ServerPair:
    """Two API servers. `both` is the load balancer's address, and `lagging` reaches etcd through a relay."""

    def __init__(self, first: ApiServer, lagging: ApiServer, etcd: Relay, balancer: Relay, folder: Path) -> None:
        self.both = replace(first, folder=folder, port=balancer.port)
        self.first, self.lagging, self.etcd, self.balancer = first, lagging, etcd, balancer


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerPair]:
    apiserver.require_binaries()
    with apiserver.run_server(tmp_path_factory.mktemp("first")) as first:
        etcd = Relay([first.etcd.port])
        folder, port = tmp_path_factory.mktemp("second"), allocate_port()
        command = apiserver.build_apiserver_command(first.folder, [f"http://127.0.0.1:{etcd.port}"], port)
        lagging = replace(first, folder=folder, port=port, api=ServerProcess(command, folder / "apiserver.log"))
        balancer = Relay([first.port, port])
        lagging.api.start()
        try:
            lagging.wait_ready()
            yield ServerPair(first, lagging, etcd, balancer, tmp_path_factory.mktemp("both"))
        finally:
            lagging.api.kill()
            balancer.close()
            etcd.close()


@pytest.fixture(scope="module")
def server(pair: ServerPair) -> ApiServer:
    """Override the shared server with the load-balanced pair."""
    return pair.both


@pytest.fixture
def lag(pair: ServerPair) -> Iterator[None]:
    pair.etcd.delay = LAG_SECONDS
    yield
    pair.etcd.delay = 0.0


def incarnation_at(server: ApiServer) -> int:
    """Return the job's incarnation according to one server's cache."""
    request = urllib.request.Request(
        f"https://127.0.0.1:{server.port}{JOB}", headers={"Authorization": "Bearer admin-token"}
    )
    with urllib.request.urlopen(request, timeout=20, context=ssl._create_unverified_context()) as response:
        (job,) = json.load(response)["items"]
    return int(job["status"]["incarnation"])


def is_lagging(pair: ServerPair, incarnation: int) -> bool:
    """Wait until the first server has an incarnation, and return whether the second one still lacks it."""
    while incarnation_at(pair.first) < incarnation:
        time.sleep(0.02)
    return incarnation_at(pair.lagging) < incarnation


async def test_lagging_server_causes_no_pod_restart_or_double_charge(
    pair: ServerPair, harness: OperatorHarness, lag: None
) -> None:
    harness.start_operator()
    agents = await harness.run_job("mnist", spread=True)
    before = {pod["metadata"]["uid"] for pod in await harness.driver.pods("mnist")}
    for incarnation in (1, 2):
        harness.fail_rank(agents[incarnation % 2], incarnation)
        assert await asyncio.to_thread(is_lagging, pair, incarnation + 1)
        await harness.form_group("mnist", agents, incarnation + 1)
    status = (await harness.driver.job("mnist"))["status"]
    assert (status["incarnation"], status["attempts"], status["recovery"]["count"]) == (3, 2, 2), (
        "each failure counts once"
    )
    assert {pod["metadata"]["uid"] for pod in await harness.driver.pods("mnist")} == before
    assert all(count > 1 for count in pair.balancer.connection_counts.values()), "both servers were used"
