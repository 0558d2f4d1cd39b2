"""Tests the operator process against a real API server, with only the Helm chart's RBAC permissions."""

from __future__ import annotations

import asyncio
import re
import signal
from datetime import UTC, datetime, timedelta

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, Instrumentation, Progress, RecoveryMode
from disttrain_contract.truncation import encode_within
from disttrain_operator.core.actions import Event
from disttrain_operator.kube.kinds import CLAIMS, LEASES, PODS, SERVICES, Raw
from disttrain_operator.manifests import claim, pod, service
from disttrain_operator.manifests.pod import AgentEndpoint
from disttrain_operator.resources.recorder import Recorder
from support.harness import apiserver
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import SimulatedAgent
from support.raw_objects import make_parsed_job

pytestmark = pytest.mark.server


FULL_SPEC = {
    "resources": {"limits": {"cpu": "2", "memory": "1Gi", "nvidia.com/gpu": 1}},
    "checkpoint": {"volume": {"size": "1Gi"}},
    "volumes": [{"name": "data", "configMap": {"name": "c"}}], "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    "env": [{"name": "A", "value": "$(B)"}, {"name": "P", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}],
    "tolerations": [{"key": "gpu", "operator": "Exists"}], "nodeSelector": {"a": "b"},
    "template": {
        "metadata": {"labels": {"team": "vision"}},
        "spec": {"securityContext": {"runAsUser": 2000, "supplementalGroups": [3000]}},
    },
}  # fmt: skip


@pytest.mark.quick
async def test_manifests_pass_restricted_pod_security(harness: OperatorHarness) -> None:
    job = await harness.submit("whole", **FULL_SPEC)
    parsed = make_parsed_job("whole", uid=job["metadata"]["uid"], **FULL_SPEC)
    assert parsed.invalid is None and parsed.spec.claim is not None
    for kind, manifest in (
        (PODS, pod.build_pod(parsed, 0, 1, AgentEndpoint(url="wss://operator:8443", ca="PEM"))),
        (SERVICES, service.build_service(parsed)),
        (CLAIMS, claim.build_claim(parsed, parsed.spec.claim)),
    ):
        made = await harness.driver.api.create(kind, manifest)
        assert manifest["metadata"].items() <= made["metadata"].items(), "no field was pruned"


async def test_kubectl_shows_events_in_order(harness: OperatorHarness) -> None:
    job = make_parsed_job("ordered", uid=(await harness.submit("ordered"))["metadata"]["uid"])
    recorder, start = Recorder(harness.driver.api, "operator-0"), datetime(2030, 1, 1, tzinfo=UTC)
    reasons = [f"Reason{number}" for number in range(16)]
    for number in range(0, len(reasons), 2):
        events = [Event(reason, "text") for reason in reasons[number : number + 2]]
        await recorder.record_transition(job, events, str(number), start + timedelta(seconds=number / 8))
    for command in (("describe", "dtj", "ordered"), ("get", "events", "--sort-by=.lastTimestamp")):
        assert re.findall(r"Reason\d+", harness.server.kubectl(*command, "-n", "team")) == reasons


@pytest.mark.quick
async def test_job_runs_to_success(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    agents = await harness.run_job("mnist", checkpoint={"volume": {"size": "1Gi"}})
    members = agents[0].assignment.membership
    assert (members.workers, members.master_addr, members.master_port) == (2, "198.18.0.1", 29501)
    for index, agent in enumerate(agents):
        done = Report(incarnation=1, state=AgentState.FINISHED, progress=Progress(step=9))
        agent.send_report(done)
        await agent.stop()
        await harness.driver.terminate_pod(f"mnist-{index}", 0, encode_within(done, 4096))
    await harness.condition("mnist", "Succeeded", "True")
    job = await harness.driver.job("mnist")
    assert job["status"]["state"] == "Succeeded" and job["status"]["progress"]["step"] == 9
    assert not job["metadata"].get("finalizers") and "annotations" not in job["metadata"]

    async def get_events() -> str | None:
        """Return the events once the last one exists. They are written after the status."""
        found = harness.server.kubectl("get", "events", "-n", "team")
        return found if "WorkersFinished" in found else None

    events = await harness.driver.until(get_events)
    assert events.count("Accepted") == 1 and events.count("WorkersFinished") == 1
    metrics = parse_metrics(operator.get("/metrics"))
    assert all(
        metrics[f"disttrain_{name}"] > 0 for name in ("workqueue_adds_total", 'reconcile_total{result="success"}')
    )
    assert metrics['disttrain_jobs{state="Succeeded"}'] == 1 and metrics["disttrain_leader"] == 1
    assert metrics['disttrain_api_requests_total{code="201",resource="pods",verb="create"}'] == 2
    assert metrics['disttrain_watch_events_total{resource="pods"}'] > 2


@pytest.mark.quick
async def test_printer_columns(harness: OperatorHarness) -> None:
    harness.start_operator()
    await harness.run_job("mnist")
    table = harness.server.kubectl("get", "dtj", "-n", "team").splitlines()
    assert table[0].split() == ["NAME", "STATE", "WORKERS", "STEP", "LOSS", "RECOVERIES", "AGE", "PROBLEMS"]
    assert table[1].split()[:3] == ["mnist", "Running", "2/2"]


async def test_operator_kill_does_not_touch_running_job(harness: OperatorHarness) -> None:
    first = harness.start_operator()
    agents = await harness.run_job("mnist")
    before = await wait_for_stable_version(harness)
    first.end(hard=True)
    second = harness.start_operator()
    await harness.driver.until(lambda: second.is_leader)
    await harness.driver.until(lambda: "disttrain_agents_connected 2.0" in second.get("/metrics"))
    await asyncio.sleep(3)
    assert (await harness.driver.job("mnist"))["metadata"]["resourceVersion"] == before
    assert all(a.assignment.incarnation == 1 for a in agents)


async def wait_for_stable_version(harness: OperatorHarness) -> str:
    """Return the job's resourceVersion once all deferred progress is written."""
    version = ""
    while (parsed := str((await harness.driver.job("mnist"))["metadata"]["resourceVersion"])) != version:
        version = parsed
        await asyncio.sleep(10)
    return version


async def test_next_leader_handles_failure_during_downtime(harness: OperatorHarness) -> None:
    first = harness.start_operator()
    agents = await harness.run_job("mnist")
    first.end(hard=True)
    agents[1].send_report(
        Report(
            incarnation=1,
            state=AgentState.FAILED,
            failure=Failure(
                rank=1, local_rank=0, exit_code=1, failure_class=FailureClass.CODE, message="ValueError: bad"
            ),
        )
    )
    harness.start_operator()
    await harness.condition("mnist", "Running", "False")
    for agent in agents:
        agent.send_report(Report(incarnation=1, state=AgentState.IDLE))
    await harness.form_group("mnist", agents, incarnation=2)
    status = (await harness.driver.job("mnist"))["status"]
    assert (status["incarnation"], status["attempts"], status["recovery"]["count"]) == (2, 1, 1)
    assert status["recovery"]["last"]["cause"] == "ValueError: bad"
    assert len(await harness.driver.pods("mnist")) == 2


async def test_standby_replaces_lost_pod(harness: OperatorHarness) -> None:
    harness.start_operator()
    await harness.submit("mnist", standby=1)
    agents = await harness.start_agents("mnist", workers=3)
    await harness.form_group("mnist", agents[:2], incarnation=1)

    async def has_standby() -> bool:
        return (await harness.driver.job("mnist"))["status"]["workers"].get("standby") == 1

    await harness.driver.until(has_standby, 120)
    await harness.driver.until(lambda: agents[2].assignment)
    assert agents[2].assignment.membership is None
    lost = await harness.driver.api.get(PODS, "team", "mnist-0")
    await harness.driver.api.delete(PODS, "team", "mnist-0", lost["metadata"]["uid"], grace=0)
    await harness.form_group("mnist", [agents[2], agents[1]], incarnation=2)
    assert (agents[2].assignment.group_rank, agents[2].assignment.membership.master_addr) == (0, "198.18.0.3")
    status = (await harness.driver.job("mnist"))["status"]
    assert (status["members"], status["incarnation"], status["workers"]["summary"]) == ([2, 1], 2, "2/2")
    assert len(await harness.driver.pods("mnist")) == 3, "a new standby is created"


async def test_elastic_job_shrinks_and_only_it_can_be_scaled(harness: OperatorHarness) -> None:
    harness.start_operator()
    spec = {"elastic": {"minWorkers": 1, "maxWorkers": 3}, "recovery": {"allowBatchChange": True}}
    agents = await harness.run_job("mnist", **spec)
    lost = await harness.driver.api.get(PODS, "team", "mnist-0")
    await harness.driver.api.delete(PODS, "team", "mnist-0", lost["metadata"]["uid"], grace=0)
    await harness.form_group("mnist", agents[1:], incarnation=2)
    assert agents[1].assignment.membership.workers == 1
    assert (await harness.driver.job("mnist"))["status"]["members"] == [1]
    for workers, answer in ((3, "patched"), (4, "must be between"), (2, "patched")):
        patch = f'{{"spec": {{"workers": {workers}}}}}'
        assert answer in harness.server.kubectl(
            "patch", "dtj", "mnist", "-n", "team", "--type=merge", "-p", patch, check=False
        )
    await harness.submit("rigid")
    refused = harness.server.kubectl(
        "patch", "dtj", "rigid", "-n", "team", "--type=merge", "-p", '{"spec": {"workers": 3}}', check=False
    )
    assert "spec.workers can be changed only while the job is suspended or has spec.elastic" in refused


async def test_zero_job_keeps_its_size(harness: OperatorHarness) -> None:
    harness.start_operator()
    agents = await harness.run_job("mnist", elastic={"minWorkers": 1, "maxWorkers": 3})
    zero = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART, fixed_workers=2)
    agents[0].send_report(Report(incarnation=1, state=AgentState.RUNNING, instrumentation=zero))

    async def is_fixed() -> bool:
        return "instrumentation" in (await harness.driver.job("mnist"))["status"]

    def edit(verb: str, *options: str) -> str:
        return harness.server.kubectl(verb, "dtj", "mnist", "-n", "team", *options, check=False)

    await harness.driver.until(is_fixed)
    assert "DeepSpeed ZeRO" in edit("scale", "--replicas=3")
    lost = await harness.driver.api.get(PODS, "team", "mnist-0")
    await harness.driver.api.delete(PODS, "team", "mnist-0", lost["metadata"]["uid"], grace=0)
    await harness.condition("mnist", "Running", "False")
    status = (await harness.driver.job("mnist"))["status"]
    assert (status["incarnation"], status.get("members", [0, 1])) == (2, [0, 1])
    assert "patched" in edit("patch", "--type=merge", "-p", '{"spec": {"suspend": true}}')
    for patch in ('{"spec": {"workers": 1}}', '{"spec": {"processesPerWorker": 4}}'):
        assert "DeepSpeed ZeRO" in edit("patch", "--type=merge", "-p", patch)


async def test_script_runs_only_at_its_sizes(harness: OperatorHarness) -> None:
    harness.start_operator()
    await harness.submit("mnist", workers=4, elastic={"minWorkers": 1, "maxWorkers": 4})
    agents = await harness.start_agents("mnist", 4)
    await harness.form_group("mnist", agents, 1)
    trainer = Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY, worker_counts=(1, 2, 4))
    agents[0].send_report(Report(incarnation=1, state=AgentState.RUNNING, instrumentation=trainer))

    async def has_sizes() -> bool:
        return "instrumentation" in (await harness.driver.job("mnist"))["status"]

    def edit(verb: str, *options: str) -> str:
        return harness.server.kubectl(verb, "dtj", "mnist", "-n", "team", *options, check=False)

    await harness.driver.until(has_sizes)
    assert "must be one of status.instrumentation.workerCounts" in edit("scale", "--replicas=3")
    lost = await harness.driver.api.get(PODS, "team", "mnist-0")
    await harness.driver.api.delete(PODS, "team", "mnist-0", lost["metadata"]["uid"], grace=0)
    await harness.condition("mnist", "Running", "False")
    assert (await harness.driver.job("mnist"))["status"]["members"] == [1, 2]
    assert "scaled" in edit("scale", "--replicas=2")
    patch = '{"spec": {"workers": 3, "recovery": {"allowBatchChange": true}}}'
    assert "patched" in edit("patch", "--type=merge", "-p", patch)
    assert "must be one of" in edit("patch", "--type=merge", "-p", '{"spec": {"recovery": {"allowBatchChange": null}}}')


async def test_deleted_pod_is_recreated(harness: OperatorHarness) -> None:
    harness.start_operator()
    await harness.run_job("mnist")
    old = await harness.driver.api.get(PODS, "team", "mnist-1")
    await harness.driver.api.delete(PODS, "team", "mnist-1", old["metadata"]["uid"], grace=0)

    async def replaced() -> bool:
        found = await harness.driver.api.get(PODS, "team", "mnist-1")
        return found["metadata"]["uid"] != old["metadata"]["uid"]

    await harness.driver.until(replaced)
    status = (await harness.driver.job("mnist"))["status"]
    assert (status["incarnation"], status.get("attempts", 0)) == (2, 0)


async def test_follower_rejects_agents_and_takes_over_after_sigterm(harness: OperatorHarness) -> None:
    first = harness.start_operator("operator-0")
    agents = await harness.run_job("mnist")
    second = harness.start_operator("operator-1")
    await harness.driver.until(lambda: second.get("/readyz") == "ok\n")
    assert first.is_leader and not second.is_leader
    extra_agent = SimulatedAgent(
        lambda: [second.stream_port], await harness.driver.token(await harness.driver.api.get(PODS, "team", "mnist-0"))
    )
    harness.agents.append(extra_agent)
    await harness.driver.until(lambda: extra_agent.refused)
    assert (set(extra_agent.refused), extra_agent.assignment) == ({503}, None), "a follower rejects agents"
    await extra_agent.stop()
    assert first.end(hard=False) == 0
    lease = await harness.driver.api.get(LEASES, "disttrain-system", "disttrain")
    assert lease["spec"].get("holderIdentity") != "operator-0", "the lease is released"
    await harness.driver.until(lambda: second.is_leader)
    await harness.driver.until(lambda: "disttrain_agents_connected 2.0" in second.get("/metrics"))
    assert all(agent.assignment and agent.assignment.incarnation == 1 for agent in agents), (
        "the group was not restarted"
    )


async def test_frozen_leader_exits_when_it_resumes(harness: OperatorHarness) -> None:
    first = harness.start_operator("operator-0")
    await harness.run_job("mnist")
    second = harness.start_operator("operator-1")
    first.process.send_signal(signal.SIGSTOP)
    await harness.driver.until(lambda: second.is_leader, 60)
    first.process.send_signal(signal.SIGCONT)
    assert await asyncio.to_thread(first.process.wait, 60) == 1
    assert "could not be renewed" in first.log.read_text()
    lease = await harness.driver.api.get(LEASES, "disttrain-system", "disttrain")
    assert lease["spec"]["holderIdentity"] == "operator-1"


async def test_token_without_pod_is_rejected(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    await harness.driver.until(lambda: operator.is_leader)
    impostor = SimulatedAgent(lambda: [operator.stream_port], "operator-token")
    harness.agents.append(impostor)
    await harness.driver.until(lambda: 401 in impostor.refused)


async def test_operator_waits_for_crd(harness: OperatorHarness) -> None:
    crd = apiserver.REPOSITORY / "crds"
    harness.server.kubectl("delete", "-f", str(crd), "--wait=true")
    try:
        stopped_early, operator = harness.start_operator("operator-0"), harness.start_operator("operator-1")
        for each in (stopped_early, operator):
            await harness.driver.until(lambda e=each: "no CustomResourceDefinition" in e.log.read_text())
            assert each.get("/healthz") == "ok\n"
        assert stopped_early.end(hard=False) == 0, "it can be stopped while it waits"
    finally:
        apiserver.install_crds(harness.server)
    await harness.run_job("mnist")


async def test_suspend_deletes_pods_and_resume_restarts(harness: OperatorHarness) -> None:
    harness.start_operator()
    agents = await harness.run_job("mnist")
    patch = ["patch", "dtj", "mnist", "-n", "team", "--type=merge", "-p"]
    harness.server.kubectl(*patch, '{"spec":{"suspend":true}}')
    for index, agent in enumerate(agents):
        await agent.stop()
        pod = await harness.driver.until(lambda i=index: get_terminating_pod(harness, f"mnist-{i}"))
        await harness.driver.api.delete(PODS, "team", f"mnist-{index}", pod["metadata"]["uid"], grace=0)
    await harness.condition("mnist", "Suspended", "True")
    harness.server.kubectl(*patch, '{"spec":{"suspend":false}}')
    await harness.form_group("mnist", await harness.start_agents("mnist"), incarnation=2)


def parse_metrics(scraped: str) -> dict[str, float]:
    """Parse the Prometheus text format."""
    lines = [line.rsplit(" ", 1) for line in scraped.splitlines() if not line.startswith("#")]
    return {name: float(value) for name, value in lines}


async def get_terminating_pod(harness: OperatorHarness, name: str) -> Raw | None:
    """Return the pod if it is terminating."""
    found = await harness.driver.api.get(PODS, "team", name)
    return found if "deletionTimestamp" in found["metadata"] else None
