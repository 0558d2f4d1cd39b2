"""Simulated agents, with real pod-bound tokens and TLS, that are light enough to run thousands in one process."""

from __future__ import annotations

import asyncio
import json
import ssl
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count

from typing_extensions import override
from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.uri import parse_uri

from benchmarks.scale.client import Client, Object, map_concurrently, wait_until
from benchmarks.scale.cluster import Cluster
from benchmarks.scale.creation import JOBS, PODS
from disttrain_contract import labels, names
from disttrain_contract.agent_protocol import AgentState, Report, encode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import HEARTBEAT_SECONDS, Failure, Progress, Restore

STEPS_PER_INCARNATION = 100
AGENTS_PER_ADDRESS = 100


class Agent(asyncio.Protocol):
    """Sends heartbeats, and records when it was last assigned to a complete group."""

    def __init__(self, token: str) -> None:
        self.incarnation = 0
        self.assigned_at = 0.0
        self.is_lost = False
        self.opened = asyncio.Event()
        self._token = token
        self._protocol = ClientProtocol(parse_uri(f"wss://operator{names.STREAM_PATH}"))
        self._transport: asyncio.Transport | None = None

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        request = self._protocol.connect()
        request.headers["Authorization"] = f"Bearer {self._token}"
        self._protocol.send_request(request)
        self._flush()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        self.opened.set()

    @override
    def data_received(self, data: bytes) -> None:
        self._protocol.receive_data(data)
        for event in self._protocol.events_received():
            if not isinstance(event, Frame) and self._protocol.handshake_exc is None:
                self.send(encode(Report(incarnation=0, state=AgentState.IDLE)))
                self._send_heartbeat()
                self.opened.set()
            elif isinstance(event, Frame) and event.opcode is Opcode.TEXT:
                membership = json.loads(bytes(event.data))["membership"]
                if membership is not None and membership["incarnation"] > self.incarnation:
                    self.incarnation = membership["incarnation"]
                    self.assigned_at = time.monotonic()

    def send(self, report: str) -> None:
        """Send an encoded report."""
        self._protocol.send_text(report.encode())
        self._flush()

    def _send_heartbeat(self) -> None:
        if not self.is_lost:
            self._protocol.send_ping(b"ping")
            self._flush()
            asyncio.get_running_loop().call_later(HEARTBEAT_SECONDS, self._send_heartbeat)

    def _flush(self) -> None:
        assert self._transport is not None
        self._transport.write(b"".join(self._protocol.data_to_send()))


class Group:
    """The agents of one job, ordered by worker index."""

    def __init__(self, client: Client, namespace: str, name: str, agents: Sequence[Agent]) -> None:
        self._client = client
        self._path = f"{JOBS.format(namespace)}/{name}"
        self._agents = agents
        self._incarnation = 1

    async def run(self) -> None:
        """Wait for the assignments, report that the ranks train, and wait until the job's status shows it."""
        await self._wait_for_assignments()
        step = self._incarnation * STEPS_PER_INCARNATION
        restore = Restore(step=step - STEPS_PER_INCARNATION, source="script" if self._incarnation > 1 else "none")
        running = Report(incarnation=self._incarnation, state=AgentState.RUNNING, restore=restore)
        first = encode(replace(running, progress=Progress(step=step, loss=0.5)))
        others = encode(running)
        for index, agent in enumerate(self._agents):
            agent.send(others if index else first)

        async def is_running() -> bool:
            status = (await self._client.send("GET", self._path))["status"]
            return bool(status["state"] == "Running" and status.get("progress", {}).get("step") == step)

        await wait_until(is_running, f"{self._path} to run", interval=0.3)

    async def measure_recovery(self, index: int) -> float:
        """Fail one worker, and return the seconds from its report until the last agent has its new assignment.

        All other agents report the network error that their ranks would see.
        """
        cause = Failure(rank=index, local_rank=0, exit_code=1, failure_class=FailureClass.CODE, message="ValueError")
        effect = replace(cause, failure_class=FailureClass.NETWORK, message="Connection closed by peer")
        failed = Report(incarnation=self._incarnation, state=AgentState.FAILED)
        first = encode(replace(failed, failure=cause))
        others = encode(replace(failed, failure=effect))
        self._incarnation += 1
        started = time.monotonic()
        self._agents[index].send(first)
        for agent in (*self._agents[:index], *self._agents[index + 1 :]):
            agent.send(others)
        await self._wait_for_assignments()
        return max(agent.assigned_at for agent in self._agents) - started

    async def _wait_for_assignments(self) -> None:
        async def is_assigned() -> bool:
            if any(agent.is_lost for agent in self._agents):
                raise RuntimeError(f"the operator has dropped an agent of {self._path}")
            return all(agent.incarnation == self._incarnation for agent in self._agents)

        await wait_until(is_assigned, f"the assignments of {self._path}")


class Connector:
    """Connects agents to the operator, from many loopback addresses because it limits the connections of each."""

    def __init__(self, cluster: Cluster, client: Client) -> None:
        self._cluster = cluster
        self._client = client
        self._tls = ssl.create_default_context(cafile=cluster.tls_dir / "ca.crt")
        self._addresses: Iterator[str] = (f"127.0.1.{1 + n // AGENTS_PER_ADDRESS}" for n in count())

    async def start_jobs(self, namespace: str) -> list[Group]:
        """Connect an agent for each pod in the namespace, and return the groups once all their jobs run."""
        pods = await self._client.list_metadata(PODS.format(namespace))
        pods.sort(key=lambda pod: (pod["labels"][labels.JOB], int(pod["labels"][labels.WORKER_INDEX])))
        by_job: dict[str, list[Agent]] = {}
        for pod, agent in zip(pods, await map_concurrently(self._connect, pods), strict=True):
            by_job.setdefault(pod["labels"][labels.JOB], []).append(agent)
        groups = [Group(self._client, namespace, name, agents) for name, agents in by_job.items()]
        await map_concurrently(Group.run, groups)
        return groups

    async def _connect(self, pod: Object) -> Agent:
        bound = {"kind": "Pod", "apiVersion": "v1", "name": pod["name"], "uid": pod["uid"]}
        request = {"spec": {"audiences": [names.TOKEN_AUDIENCE], "boundObjectRef": bound}}
        path = f"/api/v1/namespaces/{pod['namespace']}/serviceaccounts/default/token"
        token = (await self._client.send("POST", path, request))["status"]["token"]
        _, agent = await asyncio.get_running_loop().create_connection(
            lambda: Agent(token),
            "127.0.0.1",
            self._cluster.stream_port,
            ssl=self._tls,
            server_hostname=self._cluster.stream_host,
            local_addr=(next(self._addresses), 0),
        )
        await agent.opened.wait()
        if agent.is_lost:
            raise RuntimeError(f"the operator has refused the agent of pod {pod['name']}")
        return agent
