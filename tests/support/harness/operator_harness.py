"""The fixture for tests on a real API server: operator processes, simulated kubelets and agents, and common steps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from disttrain_contract import labels
from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, Progress
from disttrain_operator.kube.kinds import JOBS, PODS, Raw
from support.harness.apiserver import ApiServer
from support.harness.operator_process import ClusterDriver, OperatorProcess, SimulatedAgent


class OperatorHarness:
    """Starts operators and agents for one test, and drives jobs through their states."""

    def __init__(self, server: ApiServer, folder: Path) -> None:
        self.server, self.folder, self.driver = server, folder, ClusterDriver(server)
        self.operators: list[OperatorProcess] = []
        self.agents: list[SimulatedAgent] = []

    def start_operator(self, name: str = "operator-0") -> OperatorProcess:
        operator = OperatorProcess(self.server, self.folder, name)
        self.operators.append(operator)
        return operator

    async def submit(self, name: str, **spec: Any) -> Raw:
        full_spec = {"image": "trainer:1", "command": ["python", "train.py"], "workers": 2} | spec
        found = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "spec": full_spec}
        return await self.driver.api.create(JOBS, found | {"metadata": {"name": name, "namespace": "team"}})

    async def start_agents(
        self, job: str, workers: int = 2, *, bind: bool = True, spread: bool = False
    ) -> list[SimulatedAgent]:
        """Start the job's pods and connect an agent for each. With `spread`, each pod has a node of its own."""
        found = []
        for index in range(workers):
            pod = await self.driver.start_pod(f"{job}-{index}", bind, node=f"node-{index + 1 if spread else 1}")
            token = await self.driver.token(pod)
            found.append(SimulatedAgent(lambda: [o.stream_port for o in self.operators], token))
        self.agents += found
        return found

    async def run_job(
        self, job: str, incarnation: int = 1, *, spread: bool = False, **spec: Any
    ) -> list[SimulatedAgent]:
        """Submit a job, and return its agents once the group is running."""
        await self.submit(job, **spec)
        agents = await self.start_agents(job, spread=spread)
        await self.form_group(job, agents, incarnation)
        return agents

    async def form_group(self, job: str, agents: list[SimulatedAgent], incarnation: int) -> None:
        """Report each agent as running once it is assigned to the incarnation, and wait for the Running condition."""
        for agent in agents:
            await self.driver.until(
                lambda a=agent: a.assignment and a.assignment.membership and a.assignment.incarnation == incarnation
            )
            agent.send_report(Report(incarnation=incarnation, state=AgentState.RUNNING, progress=Progress(step=1)))
        await self.condition(job, "Running", "True")

    def fail_rank(self, agent: SimulatedAgent, incarnation: int) -> None:
        """Report an exception from the agent's rank. `form_group` then simulates the recovery.

        Each incarnation has another error. A second failure on the same node still counts as the same fault, whose pods
        are replaced, so a test with two failures needs `spread`.
        """
        message = f"ValueError: bad batch in incarnation {incarnation}"
        agent.send_report(
            Report(
                incarnation=incarnation,
                state=AgentState.FAILED,
                failure=Failure(rank=1, local_rank=0, exit_code=1, failure_class=FailureClass.CODE, message=message),
            )
        )

    async def wait_for_successor(self, job: str, old: Raw) -> str:
        """Confirm the deletion of a job's only pod as its kubelet would, and return the node of the next pod."""

        async def poll() -> str | None:
            for pod in await self.driver.pods(job):
                meta = pod["metadata"]
                if "deletionTimestamp" in meta:
                    await self.driver.api.delete(PODS, "team", meta["name"], meta["uid"], grace=0)
                elif meta["uid"] != old["metadata"]["uid"]:
                    return pod["spec"].get("nodeName")
            return None

        return await self.driver.until(poll, 240)

    async def wait_for_leader(self, seconds: float = 120) -> OperatorProcess:
        """Return the leader, restarting an operator that has exited as the kubelet would."""

        def poll() -> OperatorProcess | None:
            last = self.operators[-1]
            if last.process.poll() is not None:
                last = self.start_operator()
            return last if last.is_leader else None

        found: OperatorProcess = await self.driver.until(poll, seconds)
        return found

    async def warning(self, job: str, kind: str, seconds: float = 120) -> Raw:
        async def poll() -> Raw | None:
            found = (await self.driver.job(job)).get("status", {}).get("warnings", [])
            return next((w for w in found if w["type"] == kind), None)

        return await self.driver.until(poll, seconds)

    async def condition(self, job: str, kind: str, status: str, seconds: float = 120) -> Raw:
        async def poll() -> Raw | None:
            found = (await self.driver.job(job)).get("status", {}).get("conditions", [])
            return next((c for c in found if c["type"] == kind and c["status"] == status), None)

        return await self.driver.until(poll, seconds)
