"""Submits generated manifests to a real API server and operator, while a job of another namespace recovers."""

from __future__ import annotations

import asyncio
import json
from collections import Counter

import pytest

from disttrain_contract import labels
from disttrain_operator.kube.errors import ClusterError
from disttrain_operator.kube.kinds import JOBS, Kind, Raw
from support.generated_manifests import RUNTIMES, generate_job, generate_runtime
from support.harness.operator_harness import OperatorHarness

pytestmark = [pytest.mark.server, pytest.mark.timeout(3600)]

BATCH = 500
REFUSED = "refused by the API server"


def find_outcome(job: Raw) -> str | None:
    """Return the state of a job for which the operator has created pods or given a reason, and otherwise None."""
    status = job.get("status", {})
    conditions = {condition["type"]: condition for condition in status.get("conditions", ())}
    for kind, value in (("Failed", "True"), ("Suspended", "True"), ("Admitted", "False"), ("WorkersReady", "False")):
        if (condition := conditions.get(kind, {})).get("status") == value:
            assert condition["reason"] and condition["message"], job
            return str(condition["reason"])
    return None


async def submit(harness: OperatorHarness, kind: Kind, manifest: Raw) -> bool:
    """Return whether the API server accepts a manifest. A refusal must name a field."""
    try:
        await harness.driver.api.create(kind, manifest)
    except ClusterError as error:
        assert error.code in (400, 422) and ("spec" in str(error) or "metadata" in str(error)), (error, manifest)
        return False
    return True


async def wait_for_outcomes(harness: OperatorHarness, namespace: str) -> dict[str, str]:
    """Return the outcomes of the namespace's jobs by name, once each has one."""
    for _ in range(120):
        jobs = (await harness.driver.api.get(JOBS, namespace, ""))["items"]
        outcomes = {job["metadata"]["name"]: find_outcome(job) for job in jobs}
        if all(outcomes.values()):
            return {name: outcome for name, outcome in outcomes.items() if outcome}
        await asyncio.sleep(1)
    stuck = [job for job in jobs if outcomes[job["metadata"]["name"]] is None]
    raise AssertionError(f"{len(stuck)} jobs have no outcome, such as {json.dumps(stuck[0])[-4000:]}")


def delete_all(harness: OperatorHarness, namespace: str) -> None:
    """Delete the jobs and their objects. This server has no garbage collector."""
    kinds = (JOBS, *(Kind("api/v1", plural) for plural in ("pods", "services", "persistentvolumeclaims")))
    for kind in kinds:
        harness.server.kubectl("delete", "--raw", kind.path(namespace))


@pytest.mark.parametrize("count", [1000, pytest.param(10_000, marks=pytest.mark.release)])
async def test_each_manifest_is_refused_or_reconciled(harness: OperatorHarness, count: int) -> None:
    operator = harness.start_operator()
    namespace = f"generated-{count}"  # Both cases may share a server, which cannot delete a namespace.
    harness.server.kubectl("create", "namespace", namespace)
    harness.server.kubectl("create", "serviceaccount", "default", "-n", namespace)
    runtimes = Kind(JOBS.root, labels.RUNTIME_PLURALS[labels.RUNTIME])
    for number in range(RUNTIMES):
        await submit(harness, runtimes, generate_runtime(number, namespace))
    agents = await harness.run_job("neighbor", recovery={"rules": [{"onReason": "CodeError", "action": "Ignore"}]})

    outcomes: Counter[str] = Counter()
    for incarnation, first in enumerate(range(0, count, BATCH), start=1):
        jobs = [generate_job(number, namespace) for number in range(first, min(first + BATCH, count))]
        batch = asyncio.gather(*(submit(harness, JOBS, job) for job in jobs))
        harness.fail_rank(agents[0], incarnation)
        await harness.form_group("neighbor", agents, incarnation + 1)
        accepted = await batch
        outcomes[REFUSED] += accepted.count(False)
        states = await wait_for_outcomes(harness, namespace)
        missing = {job["metadata"]["name"] for job, is_accepted in zip(jobs, accepted, strict=True) if is_accepted}
        missing -= states.keys()
        expiring = {job["metadata"]["name"] for job in jobs if "ttlSecondsAfterFinished" in job["spec"]}
        assert missing <= expiring, "only a job whose time to live has passed may be gone"
        outcomes.update([*states.values(), *["expired"] * len(missing)])
        await asyncio.to_thread(delete_all, harness, namespace)
        errors = [line for line in operator.log.read_text().splitlines() if "Traceback" in line]
        assert not errors, errors[0]

    assert operator.process.poll() is None and operator.is_leader
    assert outcomes.total() == count
    assert min(outcomes[REFUSED], outcomes["WaitingForWorkers"]) > count // 100, f"one-sided: {outcomes}"
    assert (await harness.driver.job("neighbor"))["status"]["recovery"]["count"] == incarnation


async def test_deeply_nested_templates_are_reported(harness: OperatorHarness) -> None:
    """They are written as text, because this process could not encode or decode them."""
    nested = '{"a":' * 4000 + "1" + "}" * 4000
    for plural, kind, name, spec in (
        ("trainruntimes", labels.RUNTIME, "deep", {"template": {"spec": "NESTED"}}),
        (labels.PLURAL, labels.KIND, "deep", {"template": {"spec": "NESTED"}, "command": ["a"]}),
        (
            labels.PLURAL,
            labels.KIND,
            "user",
            {"runtimeRef": {"kind": labels.RUNTIME, "name": "deep"}, "command": ["a"]},
        ),
    ):
        manifest = {"apiVersion": labels.API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}
        text = json.dumps(manifest).replace('"NESTED"', nested)
        harness.server.kubectl("create", "--raw", Kind(JOBS.root, plural).path("team"), "-f", "-", text=text)
    harness.start_operator()
    await harness.run_job("neighbor")
    messages = ("get", "dtj", "deep", "user", "-n", "team", "-o", "jsonpath={.items[*].status.conditions[0].message}")
    await harness.driver.until(lambda: harness.server.kubectl(*messages).count(" nested ") == 2, 20)
    harness.server.kubectl("delete", "trainruntime", "deep", "-n", "team")
