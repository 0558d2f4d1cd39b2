"""Jobs in the queues of the real Kueue controller. The tests simulate kubelets and agents."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from disttrain.sdk.volume.manifest import AccessRequest, build_access_pod
from disttrain_contract import labels
from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import Progress
from disttrain_operator.kube.errors import NotFound
from disttrain_operator.kube.kinds import CLAIMS, JOBS, PODS, Kind, Raw
from disttrain_operator.manifests.pod import RuntimeImage
from disttrain_operator.resources.workloads import WORKLOADS
from support.harness import apiserver
from support.harness.apiserver import ApiServer
from support.harness.kueue import API_VERSION, QUEUE_LABEL, make, make_queue, run_kueue
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import SimulatedAgent
from support.snapshots import make_checkpoint

pytestmark = [pytest.mark.server, pytest.mark.release, pytest.mark.timeout(1800)]  # The first test compiles Kueue.

CLUSTER_QUEUES = Kind(f"apis/{API_VERSION}", "clusterqueues")
PODS_READY_SECONDS = 30
WAIT_SECONDS = 60


@pytest.fixture(scope="module")
def kueue_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """A server of its own, so that Kueue's webhooks do not affect other tests."""
    apiserver.require_binaries()
    folder = tmp_path_factory.mktemp("kueue")
    timeouts = {"timeout": f"{PODS_READY_SECONDS}s", "requeuingStrategy": {"backoffBaseSeconds": 2}}
    with (
        apiserver.run_server(folder) as server,
        run_kueue(server.kubeconfig("admin"), folder, "team", waitForPodsReady=timeouts),
    ):
        yield server


class Queues(OperatorHarness):
    """The steps that the tests of this file share."""

    async def queue_job(self, name: str, job_labels: dict[str, str] | None = None, **spec: Any) -> None:
        meta = {"name": name, "namespace": "team", "labels": job_labels or {}}
        spec = {"image": "trainer:1", "command": ["python", "train.py"], "workers": 2} | spec
        job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": meta, "spec": spec}
        await self.driver.api.create(JOBS, job)

    async def run(self, name: str, incarnation: int = 1, workers: int = 2) -> list[SimulatedAgent]:
        await self.wait_pods(name, workers)
        agents = await self.start_agents(name, workers)
        await self.form_group(name, agents, incarnation)
        return agents

    async def wait(self, what: str, read: Callable[[], Any], check: Callable[[Any], Any]) -> Any:
        """Return the first result of `read` that passes the check."""
        last = None

        async def poll() -> list[Any]:
            nonlocal last
            last = await read()
            return [last] if check(last) else []

        try:
            return (await self.driver.until(poll, WAIT_SECONDS))[0]
        except TimeoutError:
            raise AssertionError(f"no {what}: {last}\n{self.operators[-1].log.read_text()[-2000:]}") from None

    async def wait_admitted(self, name: str, reason: str, text: str = "") -> Raw:
        """Wait until the job's Admitted condition has this reason and contains this text, and return the status."""

        def check(job: Raw) -> bool:
            condition = get_condition(job, "Admitted")
            return condition.get("reason") == reason and text in condition["message"]

        return (await self.wait(f"{reason} with {text!r}", lambda: self.driver.job(name), check))["status"]

    async def wait_pods(self, name: str, count: int, *, deleting: int = 0) -> list[Raw]:
        def check(pods: list[Raw]) -> bool:
            return (len(pods), sum("deletionTimestamp" in p["metadata"] for p in pods)) == (count, deleting)

        return await self.wait(f"{count} pods", lambda: self.driver.pods(name), check)

    async def workloads(self, name: str) -> list[Raw]:
        listed = await self.driver.api.get(WORKLOADS, "team", "")
        return [w for w in listed["items"] if w["metadata"].get("labels", {}).get(labels.JOB) == name]

    async def wait_workload(self, name: str, kind: str, reason: str) -> Raw:
        """Wait until the job has one Workload, with a condition of this reason."""

        def check(found: list[Raw]) -> bool:
            return [get_condition(workload, kind).get("reason") for workload in found] == [reason]

        return (await self.wait(f"{kind}={reason}", lambda: self.workloads(name), check))[0]

    async def wait_usage(self, queue: str, pods: int) -> None:
        def check(found: Raw) -> bool:
            (flavor,) = found.get("status", {}).get("flavorsUsage") or [{"resources": []}]
            return any((r["name"], r["total"]) == ("pods", str(pods)) for r in flavor["resources"])

        await self.wait(f"usage of {pods}", lambda: self.driver.api.get(CLUSTER_QUEUES, "", queue), check)

    async def remove_pods(self, name: str, *indices: int) -> None:
        """Complete the deletion of pods, as their kubelet does when the ranks have exited."""
        for index in indices:
            pod = await self.driver.api.get(PODS, "team", f"{name}-{index}")
            await self.driver.api.delete(PODS, "team", pod["metadata"]["name"], pod["metadata"]["uid"], grace=0)

    def patch(self, kind: str, name: str, **fields: Any) -> None:
        self.server.kubectl("patch", kind, name, "-n", "team", "--type=merge", "-p", json.dumps(fields))


def get_condition(obj: Raw, kind: str) -> Raw:
    return next((c for c in obj.get("status", {}).get("conditions", []) if c["type"] == kind), {})


@pytest.fixture
async def queues(kueue_server: ApiServer, tmp_path: Path) -> AsyncIterator[Queues]:
    harness = Queues(kueue_server, tmp_path)
    harness.start_operator()
    yield harness
    for agent in harness.agents:
        await agent.stop()
    for operator in harness.operators:
        operator.end()
    await harness.driver.api.__aexit__()
    kinds = "dtj,pods,workloads,localqueues"
    kueue_server.kubectl("delete", kinds, "--all", "-n", "team", "--grace-period=0", "--force", "--wait=false")
    kueue_server.kubectl("delete", "lease", "--all", "-n", "disttrain-system")


async def test_preempted_job_saves_before_it_releases_quota(queues: Queues) -> None:
    toleration = {"key": "spot", "operator": "Exists", "effect": "NoSchedule"}
    queues.server.apply(
        *make_queue("shared", "team", 2, nodeLabels={"pool": "spot"}, tolerations=[toleration]),
        make("WorkloadPriorityClass", "urgent", value=100),
    )
    own_labels = {QUEUE_LABEL: "shared", "cost-center": "research"}
    await queues.queue_job("low", own_labels, resources={"limits": {"cpu": 0.5}}, nodeSelector={"zone": "a"})
    agents = await queues.run("low")
    for pod in await queues.driver.pods("low"):
        assert pod["spec"]["nodeSelector"] == {"zone": "a", "pool": "spot"} and toleration in pod["spec"]["tolerations"]
        assert pod["metadata"]["labels"]["cost-center"] == "research" and not pod["metadata"].get("finalizers")
    first = await queues.wait_workload("low", "PodsReady", "Started")
    assert first["status"]["admission"]["podSetAssignments"][0]["resourceUsage"]["cpu"] == "1"

    await queues.queue_job("high", {"kueue.x-k8s.io/priority-class": "urgent"}, queueName="shared")
    await queues.wait_admitted("low", "Preempted")
    await queues.wait_pods("low", 2, deleting=2)
    saved = Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=7), checkpoint=make_checkpoint(7))
    agents[0].send_report(saved)
    await queues.wait("checkpoint", lambda: queues.driver.job("low"), lambda job: "checkpoint" in job["status"])
    await queues.remove_pods("low", 0)
    queues.operators[0].end(hard=False)  # A new operator must continue from what is stored.
    queues.start_operator("operator-1")
    await queues.condition("low", "Running", "False")
    await queues.wait_admitted("high", "Queued", "Pending the preemption")
    await queues.wait("a pass", lambda: asyncio.sleep(0), lambda _: queues.operators[1].is_leader)
    await asyncio.sleep(2)
    assert "admission" in (await queues.workloads("low"))[0]["status"] and not await queues.driver.pods("high")

    await queues.remove_pods("low", 1)
    await queues.run("high")
    assert (await queues.driver.job("high"))["metadata"]["labels"][QUEUE_LABEL] == "shared"
    status = await queues.wait_admitted("low", "Preempted", "insufficient unused quota")
    assert status["state"] == "Preempted" and not await queues.driver.pods("low")

    for index in range(2):
        await queues.driver.terminate_pod(f"high-{index}", 0)
    await queues.wait_workload("high", "Finished", "Succeeded")
    await queues.run("low", incarnation=2)
    status = await queues.wait_admitted("low", "Accepted", "admitted by ClusterQueue shared")
    assert status["checkpoint"]["lastCommitted"]["step"] == 7 and not status.get("recovery", {}).get("count")
    assert (await queues.wait_workload("low", "PodsReady", "Started"))["metadata"]["uid"] == first["metadata"]["uid"]

    await queues.remove_pods("low", 1)
    await queues.wait_workload("low", "PodsReady", "WaitForRecovery")
    await queues.driver.start_pod("low-1")
    await queues.wait_workload("low", "PodsReady", "Recovered")


async def test_quota_follows_elastic_job(queues: Queues) -> None:
    queues.server.apply(*make_queue("elastic", "team", 2))
    spec = {"elastic": {"minWorkers": 1, "maxWorkers": 4}, "recovery": {"allowBatchChange": True}}
    await queues.queue_job("train", queueName="elastic", workers=3, **spec)
    agents = await queues.run("train")
    await queues.wait_admitted("train", "Accepted", "for 2 of 3 pods: couldn't assign flavors")
    before = {pod["metadata"]["uid"] for pod in await queues.wait_pods("train", 2)}

    queues.server.apply(*make_queue("elastic", "team", 4))
    assert before < {pod["metadata"]["uid"] for pod in await queues.wait_pods("train", 3)}
    await queues.wait_workload("train", "PodsReady", "Started")
    queues.patch("dtj", "train", spec={"workers": 4})
    assert before < {pod["metadata"]["uid"] for pod in await queues.wait_pods("train", 4)}
    await queues.wait_usage("elastic", 4)

    queues.patch("dtj", "train", spec={"workers": 1})
    await queues.driver.until(lambda: agents[1].assignment.incarnation == 2)
    await queues.wait_pods("train", 2)  # The pods without a node are gone at once. This one takes its last snapshot.
    await queues.wait_usage("elastic", 2)
    agents[1].send_report(Report(incarnation=2, state=AgentState.IDLE))
    await queues.wait_pods("train", 2, deleting=1)
    await queues.wait_usage("elastic", 2)
    await queues.remove_pods("train", 1)
    await queues.wait_usage("elastic", 1)
    queues.patch("dtj", "train", spec={"workers": 2})
    await queues.wait_pods("train", 2)
    await queues.wait_usage("elastic", 2)


async def test_pods_stay_in_one_rack(queues: Queues) -> None:
    levels = [{"nodeLabel": "rack"}, {"nodeLabel": "kubernetes.io/hostname"}]
    queues.server.apply(
        make("Topology", "racks", spec={"levels": levels}),
        *make_queue("racks", "team", 3, nodeLabels={"pool": "racks"}, topologyName="racks"),
    )
    for name in ("a1", "b1", "b2"):
        meta = {"name": name, "labels": {"pool": "racks", "rack": name[0], "kubernetes.io/hostname": name}}
        status = {"allocatable": {"cpu": "1", "pods": "9"}, "conditions": [{"type": "Ready", "status": "True"}]}
        await queues.driver.api.create(Kind("api/v1", "nodes"), {"metadata": meta, "status": status})
        queues.patch("node", name, spec={"taints": None})

    async def list_nodes(job: str) -> list[str | None]:
        pods = await queues.driver.pods(job)
        return [pod["spec"]["nodeSelector"].get("kubernetes.io/hostname") for pod in pods]

    template = {"metadata": {"annotations": {"kueue.x-k8s.io/podset-required-topology": "rack"}}}
    await queues.queue_job("close", queueName="racks", template=template, resources={"requests": {"cpu": 1}})
    await queues.wait("nodes", lambda: list_nodes("close"), lambda nodes: nodes == ["b1", "b2"])
    await queues.remove_pods("close", 0)
    await queues.wait("a replacement", lambda: list_nodes("close"), lambda nodes: nodes == ["b1", "b2"])
    await queues.queue_job("anywhere", queueName="racks", workers=1, resources={"requests": {"cpu": 1}})
    await queues.wait("a node", lambda: list_nodes("anywhere"), lambda nodes: nodes == ["a1"])


async def test_default_queue_counts_each_pod_once(queues: Queues) -> None:
    queues.server.apply(*make_queue("fallback", "team", 4, local_name="default"))
    await queues.queue_job("train", workers=3)
    assert not any(pod["spec"].get("schedulingGates") for pod in await queues.wait_pods("train", 3))
    await queues.wait_usage("fallback", 3)

    job = await queues.driver.api.get(JOBS, "team", "train")
    uids = {pod["metadata"]["uid"] for pod in await queues.wait_pods("train", 3)}
    queues.server.kubectl("-n", "team", "label", "dtj", "train", "kueue.x-k8s.io/queue-name-")
    await queues.wait(
        "the return of the label",
        lambda: queues.driver.api.get(JOBS, "team", "train"),
        lambda found: found["metadata"].get("labels") == job["metadata"]["labels"],
    )
    assert {pod["metadata"]["uid"] for pod in await queues.wait_pods("train", 3)} == uids

    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    created = await queues.driver.api.create(CLAIMS, {"metadata": {"name": "c", "namespace": "team"}, "spec": claim})
    pod = build_access_pod(AccessRequest(claim="c"), created, (), RuntimeImage())
    pod = await queues.driver.api.create(PODS, pod | {"metadata": pod["metadata"] | {"namespace": "team"}})
    name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]

    async def read_pod() -> Raw | None:
        try:
            return await queues.driver.api.get(PODS, "team", name)
        except NotFound:
            return None

    await queues.wait("admission of the volume pod", read_pod, lambda found: not found["spec"].get("schedulingGates"))
    await queues.driver.api.delete(PODS, "team", name, uid, grace=0)
    await queues.wait("removal of the volume pod", read_pod, lambda found: found is None)


async def test_evicted_job_returns_to_its_queue(queues: Queues) -> None:
    queues.server.apply(*make_queue("slow", "team", 3))
    await queues.queue_job("train", queueName="slow")  # Its pods never start.
    evicted = {pod["metadata"]["uid"] for pod in await queues.wait_pods("train", 2)}
    await queues.wait_admitted("train", "Evicted", "PodsReady timeout")
    await queues.wait(
        "removal of the evicted pods",
        lambda: queues.driver.pods("train"),
        lambda pods: evicted.isdisjoint(pod["metadata"]["uid"] for pod in pods),
    )
    await queues.run("train", incarnation=2)

    name = (await queues.workloads("train"))[0]["metadata"]["name"]
    queues.patch("workload", name, spec={"active": False})
    await queues.wait_pods("train", 2, deleting=2)
    await queues.remove_pods("train", 0, 1)
    await queues.wait_usage("slow", 0)
    await queues.wait_admitted("train", "Evicted", "is deactivated")
    queues.patch("workload", name, spec={"active": True})
    await queues.wait_pods("train", 2)

    queues.patch("dtj", "train", spec={"suspend": True})
    await queues.wait("deletion of the Workload", lambda: queues.workloads("train"), lambda found: not found)
    queues.patch("dtj", "train", spec={"workers": 3})
    queues.patch("dtj", "train", spec={"suspend": False})
    await queues.wait_pods("train", 3)
    await queues.wait_usage("slow", 3)


async def test_queueing_errors_are_reported(queues: Queues) -> None:
    await queues.queue_job("lost", {QUEUE_LABEL: "later"})
    await queues.queue_job("ranked", {"kueue.x-k8s.io/priority-class": "missing"}, queueName="later")
    await queues.queue_job("invalid", queueName="later", template={"spec": {"dnsPolicy": "Wrong"}})
    await queues.wait_admitted("lost", "Queued", "LocalQueue later doesn't exist")
    await queues.wait_admitted("ranked", "QueueUnavailable", '"missing" not found')
    assert "dnsPolicy" in (await queues.condition("invalid", "Failed", "True", WAIT_SECONDS))["message"]
    assert not await queues.driver.pods("lost") and not await queues.workloads("invalid")

    priority = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "batch"}}
    queues.server.apply(*make_queue("other", "team", 4), priority | {"value": 7})
    queues.patch("dtj", "lost", metadata={"labels": {QUEUE_LABEL: "other"}})
    await queues.wait_pods("lost", 2)
    await queues.queue_job("batch", queueName="other", priorityClassName="batch")
    assert (await queues.wait_workload("batch", "Admitted", "Admitted"))["spec"]["priority"] == 7
    queues.server.apply(make("WorkloadPriorityClass", "default", value=50))
    try:
        await queues.queue_job("usual", queueName="missing", priorityClassName="batch")
        assert (await queues.wait("a Workload", lambda: queues.workloads("usual"), bool))[0]["spec"]["priority"] == 50
    finally:
        queues.server.kubectl("delete", "workloadpriorityclass", "default")


async def test_job_waits_until_kueue_is_installed(tmp_path: Path) -> None:
    apiserver.require_binaries()
    with apiserver.run_server(tmp_path) as server:
        queues = Queues(server, tmp_path)
        operator = queues.start_operator()
        try:
            await queues.queue_job("queued", {QUEUE_LABEL: "team-a", "cost-center": "research"}, workers=1)
            await queues.wait_admitted("queued", "QueueUnavailable", "Install Kueue")
            assert not await queues.driver.pods("queued")
            with run_kueue(server.kubeconfig("admin"), tmp_path, "team"):
                server.apply(*make_queue("team-a", "team", 1))
                (pod,) = await queues.wait_pods("queued", 1)
            assert pod["metadata"]["labels"]["cost-center"] == "research"
        finally:
            operator.end()
            await queues.driver.api.__aexit__()
