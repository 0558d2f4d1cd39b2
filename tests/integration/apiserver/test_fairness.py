"""Tests on a real API server that a namespace with slow or large jobs neither delays nor exhausts the operator."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from typing import Any

import psutil
import pytest

from disttrain_contract import labels
from disttrain_operator.kube.cache import MAX_JOB_BYTES
from disttrain_operator.kube.kinds import JOBS, PODS, Raw
from disttrain_operator.telemetry.health import METRICS_CACHE_SECONDS
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server

NEIGHBOR = "neighbor"


@pytest.fixture
def neighbor(server: ApiServer) -> Iterator[None]:
    """A second namespace. Its objects are deleted, but without controllers the namespace itself cannot be."""
    account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": NEIGHBOR}}
    server.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NEIGHBOR}}, account)
    yield
    server.kubectl("delete", "validatingwebhookconfiguration", "slow", "--ignore-not-found")
    server.kubectl("delete", "--raw", JOBS.path(NEIGHBOR))
    server.kubectl("delete", "pods,services", "--all", "-n", NEIGHBOR, "--force")


async def submit(harness: OperatorHarness, name: str, **fields: Any) -> None:
    spec = {"image": "trainer:1", "command": ["python", "train.py"], **fields}
    metadata = {"name": name, "namespace": NEIGHBOR}
    job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": metadata, "spec": spec}
    await harness.driver.api.create(JOBS, job)


def build_slow_webhook(port: int) -> Raw:
    webhook = {
        "name": "slow.example.com",
        "clientConfig": {"url": f"https://127.0.0.1:{port}/"},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": NEIGHBOR}},
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "timeoutSeconds": 30,
    }
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration"}
    return kind | {"metadata": {"name": "slow"}, "webhooks": [webhook]}


@pytest.mark.usefixtures("neighbor")
async def test_hanging_webhook_delays_only_its_namespace(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    with socket.create_server(("127.0.0.1", 0)) as never_answers:
        harness.server.apply(build_slow_webhook(never_answers.getsockname()[1]))
        await harness.wait_for_leader()
        for number in range(60):
            await submit(harness, f"slow-{number}", workers=64)
        agents = await harness.run_job("mnist")
        harness.fail_rank(agents[1], incarnation=1)
        await harness.form_group("mnist", agents, incarnation=2)
        await asyncio.sleep(METRICS_CACHE_SECONDS)
        assert operator.count("workqueue_depth") > 30, "the jobs that were submitted earlier are still waiting"


@pytest.mark.usefixtures("neighbor")
async def test_large_suspended_jobs_use_bounded_memory(harness: OperatorHarness) -> None:
    """Each job takes more than a megabyte once it is parsed."""
    jobs = 250
    limit = MAX_JOB_BYTES + 80 * 2**20
    harness.start_operator()
    operator = await harness.wait_for_leader()
    empty = psutil.Process(operator.process.pid).memory_info().rss
    # With a map, the API server would spend most of the test's time on tracking the manager of each key.
    tolerations = [{"key": f"example.com/{n}", "value": f"v{n}"} for n in range(3300)]
    template = {"spec": {"tolerations": tolerations}}
    for number in range(jobs):
        await submit(harness, f"large-{number}", suspend=True, template=template)
    await harness.driver.until(lambda: operator.count('jobs{state="Suspended"}') == jobs)
    assert psutil.Process(operator.process.pid).memory_info().rss - empty < limit

    await asyncio.to_thread(operator.end, hard=False)
    operator = await harness.wait_for_leader()
    await harness.run_job("mnist")
    await harness.driver.until(lambda: operator.count("workqueue_depth") == 0)
    assert psutil.Process(operator.process.pid).memory_info().rss - empty < limit

    harness.server.kubectl(
        "patch", "dtj", "large-0", "-n", NEIGHBOR, "--type=merge", "-p", '{"spec":{"suspend":false}}'
    )
    pod = await harness.driver.until(lambda: harness.driver.api.get(PODS, NEIGHBOR, "large-0-0"))
    assert tolerations[-1] in pod["spec"]["tolerations"]
