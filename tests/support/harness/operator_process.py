"""Runs the operator as a subprocess, and simulates the kubelets and agents around it on a real API server."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import yaml
from kubernetes.aio.client.configuration import Configuration

from dev.ports import allocate_ports
from disttrain_contract import names
from disttrain_contract.agent_protocol import AgentState, Assignment, Report, decode_assignment, encode
from disttrain_operator.kube.client import KubeClient
from disttrain_operator.kube.errors import ClusterError
from disttrain_operator.kube.kinds import JOBS, PODS, Kind, Raw
from support.harness.apiserver import OPERATOR, REPOSITORY, ApiServer

SERVICE_ACCOUNTS = Kind("api/v1", "serviceaccounts")


class OperatorProcess:
    """One operator replica. `port` is the port of an earlier replica."""

    def __init__(self, server: ApiServer, folder: Path, name: str = "operator-0", port: int = 0) -> None:
        self.name = name
        self.stream_port, self.health_port = allocate_ports(2)
        self.stream_port = port or self.stream_port
        self.log = folder / f"{name}-{time.monotonic_ns()}.log"
        scheme = "wss" if "DISTTRAIN_TLS_DIR" in os.environ else "ws"
        env = os.environ | {
            "KUBECONFIG": str(server.kubeconfig(OPERATOR)),
            "PYTHONPATH": f"{REPOSITORY / 'operator'}:{REPOSITORY / 'trainer_image'}",
            "DISTTRAIN_OPERATOR_NAMESPACE": "disttrain-system",
            "DISTTRAIN_OPERATOR_POD": name,
            "DISTTRAIN_STREAM_URL": f"{scheme}://127.0.0.1:{self.stream_port}",
            "DISTTRAIN_STREAM_PORT": str(self.stream_port),
            "DISTTRAIN_HEALTH_PORT": str(self.health_port),
            "DISTTRAIN_LEASE_NAME": "disttrain",
        }
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "disttrain_operator"], env=env, stdout=log, stderr=log
            )

    def get(self, path: str) -> str:
        """Return the body of a GET on the health port, or an empty string if it fails."""
        with (
            suppress(OSError),
            urllib.request.urlopen(f"http://127.0.0.1:{self.health_port}{path}", timeout=5) as reply,
        ):
            return reply.read().decode()
        return ""

    def count(self, metric: str) -> float:
        """Return the value of a counter or gauge, or 0 if it does not exist yet."""
        found = (line.rsplit(" ", 1) for line in self.get("/metrics").splitlines())
        return next((float(value) for name, value in found if name == f"disttrain_{metric}"), 0.0)

    @property
    def is_leader(self) -> bool:
        return "disttrain_leader 1.0" in self.get("/metrics")

    def end(self, hard: bool = True) -> int:
        if hard:
            self.process.kill()
        else:
            self.process.terminate()
        return self.process.wait(30)


class ClusterDriver:
    """An admin client that also does the kubelet's work."""

    def __init__(self, server: ApiServer) -> None:
        user = yaml.safe_load(server.kubeconfig("admin").read_text())
        configuration = Configuration(host=user["clusters"][0]["cluster"]["server"])
        configuration.verify_ssl = False
        configuration.api_key["BearerToken"] = "Bearer admin-token"
        self.api = KubeClient(configuration)

    async def until(self, poll: Callable[[], Any], seconds: float = 120) -> Any:
        """Poll a function or coroutine function, and return its first truthy result."""
        last = None
        async with asyncio.timeout(seconds):
            while True:
                with suppress(ClusterError):
                    last = await found if asyncio.iscoroutine(found := poll()) else found
                    if last:
                        return last
                await asyncio.sleep(0.05)

    async def job(self, name: str) -> Raw:
        return await self.api.get(JOBS, "team", name)

    async def pods(self, job: str) -> list[Raw]:
        listed = [i async for i in self.api.list_metadata(PODS, "team", f"disttrain.dev/job={job}")]
        return [await self.api.get(PODS, "team", i.name) for i in listed]

    async def annotate(self, job: str, **annotations: str) -> None:
        """Patch the job's annotations, regardless of its resourceVersion."""
        headers = {"Content-Type": "application/merge-patch+json", "Authorization": "Bearer admin-token"}
        url = self.api._configuration.host + JOBS.path("team", job)
        reply = await self.api._rest.request("PATCH", url, headers, {"metadata": {"annotations": annotations}})  # type: ignore[no-untyped-call]
        assert reply.status == 200, await reply.text()

    async def start_pod(self, name: str, bind: bool = True, image_id: str = "x", node: str = "node-1") -> Raw:
        """Mark a pod as running with an IP address, after binding it to `node` if `bind` is set."""
        await self.until(lambda: self.api.get(PODS, "team", name))
        if bind:
            binding = {"metadata": {"name": name}, "target": {"kind": "Node", "name": node}}
            await self.api._request("create", PODS, PODS.path("team", name, "binding"), binding)
        pod = await self.api.get(PODS, "team", name)
        index = int(name.rsplit("-", 1)[1])
        ready = {
            "name": "trainer",
            "ready": True,
            "restartCount": 0,
            "image": "x",
            "imageID": image_id,
            "state": {"running": {}},
        }
        ip = f"198.18.0.{index + 1}"
        pod["status"] = {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "containerStatuses": [ready]}
        return await self.api.replace(PODS, pod, "status")

    async def terminate_pod(self, name: str, code: int, message: str = "") -> None:
        pod = await self.api.get(PODS, "team", name)
        terminated = {"exitCode": code, "reason": "Completed" if code == 0 else "Error", "message": message}
        pod["status"]["phase"] = "Succeeded" if code == 0 else "Failed"
        pod["status"]["containerStatuses"][0] |= {"state": {"terminated": terminated}, "ready": False}
        await self.api.replace(PODS, pod, "status")

    async def token(self, pod: Raw, account: str = "default") -> str:
        """Request a token as the kubelet does: for the operator's audience and bound to the pod."""
        bound = {"kind": "Pod", "apiVersion": "v1", "name": pod["metadata"]["name"], "uid": pod["metadata"]["uid"]}
        request = {"spec": {"audiences": [names.TOKEN_AUDIENCE], "expirationSeconds": 3600, "boundObjectRef": bound}}
        path = SERVICE_ACCOUNTS.path("team", account, "token")
        reply = await self.api._request("create", SERVICE_ACCOUNTS, path, request)
        return str(reply["status"]["token"])


class SimulatedAgent:
    """A simulated agent that sends its report, stores its assignment, and reconnects whenever the stream closes."""

    def __init__(self, operators: Callable[[], list[int]], token: str) -> None:
        self._operators, self._token = operators, token
        self.report = Report(incarnation=0, state=AgentState.IDLE)
        self.assignment: Assignment | None = None
        self.refused: list[int] = []
        self._changed = asyncio.Event()
        self._task = asyncio.create_task(self._run())

    def send_report(self, report: Report) -> None:
        self.report = report
        self._changed.set()

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        headers = {"Authorization": f"Bearer {self._token}"}
        async with aiohttp.ClientSession() as session:
            while True:
                for port in self._operators():
                    url = f"ws://127.0.0.1:{port}{names.STREAM_PATH}"
                    try:
                        async with session.ws_connect(url, headers=headers, heartbeat=2.0) as socket:
                            await self._exchange(socket)
                    except aiohttp.WSServerHandshakeError as error:
                        self.refused.append(error.status)
                    except (aiohttp.ClientError, OSError):
                        pass
                await asyncio.sleep(0.1)

    async def _exchange(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        listening = asyncio.create_task(self._listen(socket))
        try:
            while not listening.done():
                self._changed.clear()
                await socket.send_str(encode(self.report))
                waiting = asyncio.create_task(self._changed.wait())
                await asyncio.wait({waiting, listening}, return_when=asyncio.FIRST_COMPLETED)
                waiting.cancel()
        finally:
            listening.cancel()

    async def _listen(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        async for message in socket:
            if message.type is aiohttp.WSMsgType.TEXT:
                self.assignment = decode_assignment(message.data)
