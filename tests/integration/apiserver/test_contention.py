"""Tests the operator while another client overloads the API server or keeps modifying the job."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import pytest

from disttrain_operator.kube.errors import NotFound
from disttrain_operator.kube.kinds import PODS
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server

CONFLICTS = 'api_requests_total{code="409",resource="disttrainjobs",verb="update"}'
REJECTED = 'api_requests_total{code="429",resource="pods",verb="create"}'


async def test_constant_job_updates_do_not_block_recovery(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    await harness.submit("mnist")
    numbers = count(1)

    async def annotate_forever() -> None:
        while True:
            await harness.driver.annotate("mnist", last=str(next(numbers)))
            await asyncio.sleep(0.01)

    writing = [asyncio.create_task(annotate_forever()) for _ in range(3)]
    try:
        agents = await harness.start_agents("mnist", spread=True)
        for incarnation in range(1, 3):
            await harness.form_group("mnist", agents, incarnation)
            harness.fail_rank(agents[incarnation % 2], incarnation)
        await harness.form_group("mnist", agents, 3)
    finally:
        for task in writing:
            task.cancel()
        await asyncio.gather(*writing, return_exceptions=True)
    assert operator.count(CONFLICTS) > 0, "the writes did conflict"
    job = await harness.driver.job("mnist")
    assert (job["status"]["attempts"], job["status"]["recovery"]["count"]) == (2, 2), "each failure counts once"
    assert int(job["metadata"]["annotations"]["last"]) > 0


def build_throttled_flow(user: str, *, verb: str, resource: str) -> list[dict[str, Any]]:
    """Return an API Priority and Fairness flow that serves one request at a time and rejects others with 429."""
    api = "flowcontrol.apiserver.k8s.io/v1"
    limited = {
        "nominalConcurrencyShares": 0,
        "lendablePercent": 0,
        "borrowingLimitPercent": 0,
        "limitResponse": {"type": "Reject"},
    }
    rule = {"verbs": [verb], "apiGroups": [""], "resources": [resource], "namespaces": ["team"]}
    return [
        {
            "apiVersion": api, "kind": "PriorityLevelConfiguration", "metadata": {"name": "nothing"},
            "spec": {"type": "Limited", "limited": limited},
        },
        {
            "apiVersion": api, "kind": "FlowSchema", "metadata": {"name": "nothing"},
            "spec": {
                "priorityLevelConfiguration": {"name": "nothing"}, "matchingPrecedence": 2,
                "rules": [{"subjects": [{"kind": "User", "user": {"name": user}}], "resourceRules": [rule]}],
            },
        },
    ]  # fmt: skip


@asynccontextmanager
async def occupy_flow(server: ApiServer) -> AsyncIterator[None]:
    """Occupy the flow's only slot with a request whose body never arrives."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context)
    writer.write(
        b"POST /api/v1/namespaces/team/pods?dryRun=All HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer operator-token\r\n"
        b"Content-Type: application/json\r\nContent-Length: 1000\r\n\r\n{"
    )
    await writer.drain()
    try:
        yield
    finally:
        writer.close()


async def is_throttled(harness: OperatorHarness) -> bool:
    """Return whether the flow is in effect, that is whether even an invalid pod gets 429."""
    url = f"{harness.driver.api._configuration.host}{PODS.path('team')}?dryRun=All"
    headers = {"Content-Type": "application/json", "Authorization": "Bearer operator-token"}
    reply = await harness.driver.api._rest.request("POST", url, headers, {"apiVersion": "v1", "kind": "Pod"})  # type: ignore[no-untyped-call]
    return bool(reply.status == 429)


async def test_throttled_pod_creation_is_retried(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    agents = await harness.run_job("mnist")
    harness.server.apply(*build_throttled_flow("operator", verb="create", resource="pods"))
    try:
        async with occupy_flow(harness.server):
            await harness.driver.until(lambda: is_throttled(harness))
            old = await harness.driver.api.get(PODS, "team", "mnist-1")
            await harness.driver.api.delete(PODS, "team", "mnist-1", old["metadata"]["uid"], grace=0)
            await harness.driver.until(lambda: operator.count(REJECTED) >= 2, 60)
            with pytest.raises(NotFound):
                await harness.driver.api.get(PODS, "team", "mnist-1")
            assert operator.is_leader and agents[0].assignment is not None and agents[0].assignment.incarnation == 2, (
                "the restart is not blocked"
            )
        await harness.driver.until(lambda: harness.driver.api.get(PODS, "team", "mnist-1"))
        assert operator.process.poll() is None
    finally:
        harness.server.kubectl("delete", "flowschema,prioritylevelconfiguration", "nothing")
