"""A simulated kubelet for one node.

    python -m benchmarks.recovery.systems.kubelet SERVER TOKEN NAMESPACE FOLDER

It watches one namespace of a real API server, binds pods to its node, projects their tokens, runs each container's
command as a local process and updates the pod status. Mounts are directories and pod IPs are loopback addresses. There
is no container runtime, so pods start faster than real ones.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp

from disttrain_contract import names, paths
from disttrain_operator.manifests.pod import AGENT

NODE = "node-1"
LINE_BYTES = 2**20
"""Read buffer size. A watch event holds a whole pod on one line."""
AGENT_SCRIPT = """
import os, sys
from pathlib import PurePosixPath as P
from disttrain_runtime.agent.app import PodPaths
from disttrain_runtime.agent.entry import run_agent
os._exit(run_agent(os.environ, PodPaths(P(sys.argv[1]) / "token", P(sys.argv[1]) / "last-words")))
"""
"""Runs the agent with its token and termination message in the pod's directory."""

COMPLETION_INDEX = "batch.kubernetes.io/job-completion-index"

Raw = dict[str, Any]


def address(index: int) -> str:
    """Return a stable IP for a pod index, in place of the DNS name that a headless Service would provide."""
    return f"127.0.1.{index + 1}"


def get_pod_index(pod: Raw) -> int:
    """Return a pod's index from its Job annotation or, for disttrain pods, from its name."""
    meta = pod["metadata"]
    return int(meta.get("annotations", {}).get(COMPLETION_INDEX) or meta["name"].rsplit("-", 1)[1])


class PodClient:
    """The API requests that the simulated kubelet needs."""

    def __init__(self, session: aiohttp.ClientSession, namespace: str) -> None:
        self._session = session
        self._namespace = namespace

    async def send(self, method: str, path: str, body: Raw, kind: str = "application/json") -> Raw:
        """Send a request to a path in the namespace. Raises aiohttp.ClientResponseError if it fails."""
        url = f"/api/v1/namespaces/{self._namespace}/{path}"
        headers = {"Content-Type": kind}
        async with self._session.request(method, url, data=json.dumps(body), headers=headers) as reply:
            reply.raise_for_status()
            response: Raw = await reply.json()
            return response

    async def status(self, pod: str, uid: str, status: Raw) -> None:
        """Patch a pod's status. The UID keeps the patch from hitting a newer pod with the same name."""
        body = {"metadata": {"uid": uid}, "status": status}
        await self.send("PATCH", f"pods/{pod}/status", body, "application/merge-patch+json")

    async def watch(self) -> Any:
        """Yield pod events, starting with the existing pods."""
        query = f"/api/v1/namespaces/{self._namespace}/pods?watch=1&allowWatchBookmarks=false"
        async with self._session.get(query, timeout=aiohttp.ClientTimeout(total=None)) as reply:
            async for line in reply.content:
                yield json.loads(line)


class Kubelet:
    """Runs every pod of the namespace as a local process."""

    def __init__(self, api: PodClient, folder: Path) -> None:
        self._api = api
        self._folder = folder
        self._agents: dict[str, asyncio.subprocess.Process] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._terminations: dict[str, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Handle pod events until the watch ends."""
        async for event in self._api.watch():
            pod: Raw = event["object"]
            uid = pod["metadata"]["uid"]
            if event["type"] == "DELETED":
                self._kill(uid)
            elif "deletionTimestamp" in pod["metadata"]:
                if uid not in self._terminations:
                    self._terminations[uid] = asyncio.create_task(self._terminate_pod(pod))
            elif uid not in self._tasks:
                self._tasks[uid] = asyncio.create_task(self._run_pod(pod))

    async def _run_pod(self, pod: Raw) -> None:
        """Bind, start and wait for a pod. A 404 or 409 means that the pod was deleted in the meantime."""
        name = pod["metadata"]["name"]
        uid = pod["metadata"]["uid"]
        ip = address(get_pod_index(pod))
        with suppress(aiohttp.ClientResponseError):
            binding = {"metadata": {"name": name, "uid": uid}, "target": {"kind": "Node", "name": NODE}}
            await self._api.send("POST", f"pods/{name}/binding", binding)
            agent = await self._start(pod, ip)
            running = {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]}
            await self._api.status(name, uid, running | _container({"running": {}}, ready=True))
            code = await agent.wait()
            message = (self._folder / uid / "last-words").read_text()
            terminated = {
                "exitCode": code % 256 if code >= 0 else 128 - code,
                "reason": "Error" if code else "Completed",
            }
            phase = {"phase": "Failed" if code else "Succeeded"}
            await self._api.status(
                name, uid, phase | _container({"terminated": terminated | {"message": message}}, ready=False)
            )

    async def _start(self, pod: Raw, ip: str) -> asyncio.subprocess.Process:
        name = pod["metadata"]["name"]
        uid = pod["metadata"]["uid"]
        container = pod["spec"]["containers"][0]
        folder = self._folder / uid
        (folder / "scratch").mkdir(parents=True)
        if any("projected" in volume for volume in pod["spec"].get("volumes", ())):
            (folder / "token").write_text(await self._token(name, uid))
        (folder / "last-words").touch()
        mounts = {str(paths.CHECKPOINT_MOUNT): self._folder / "volume", str(paths.SCRATCH): folder / "scratch"}
        field_values = {"metadata.uid": uid, "status.podIP": ip, "spec.nodeName": NODE}
        for kind in ("labels", "annotations"):
            field_values |= {f"metadata.{kind}['{k}']": v for k, v in pod["metadata"].get(kind, {}).items()}
        environment = container_environment(container["env"], field_values, mounts)
        agent = ["-c", AGENT_SCRIPT, str(folder)]
        argv = agent if container["command"] == AGENT else container["command"][1:]
        with (self._folder / f"{name}.log").open("ab") as out:
            child = await asyncio.create_subprocess_exec(
                sys.executable, *argv, stdout=out, stderr=out, stdin=asyncio.subprocess.DEVNULL,
                env={"PATH": os.environ["PATH"], **environment},
            )  # fmt: skip
        self._agents[uid] = child
        return child

    async def _token(self, name: str, uid: str) -> str:
        bound = {"kind": "Pod", "apiVersion": "v1", "name": name, "uid": uid}
        request = {"spec": {"audiences": [names.TOKEN_AUDIENCE], "expirationSeconds": 3600, "boundObjectRef": bound}}
        reply = await self._api.send("POST", "serviceaccounts/default/token", request)
        return str(reply["status"]["token"])

    async def _terminate_pod(self, pod: Raw) -> None:
        """Delete a pod gracefully: send SIGTERM, wait for the grace period, send SIGKILL and remove the object."""
        name = pod["metadata"]["name"]
        uid = pod["metadata"]["uid"]
        if agent := self._agents.get(uid):
            with suppress(ProcessLookupError):
                agent.terminate()
            with suppress(TimeoutError):
                await asyncio.wait_for(agent.wait(), pod["metadata"]["deletionGracePeriodSeconds"])
            self._kill(uid)
        with suppress(aiohttp.ClientResponseError):
            await self._api.send("DELETE", f"pods/{name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})

    def _kill(self, uid: str) -> None:
        if agent := self._agents.get(uid):
            with suppress(ProcessLookupError):
                agent.kill()


def container_environment(
    variables: list[Raw], field_values: Mapping[str, str], mounts: Mapping[str, Path]
) -> dict[str, str]:
    """Resolve a container's environment as the kubelet does, and map paths under mounts to local directories."""
    environment = {}
    for variable in variables:
        field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        value: str = field_values[field] if field else variable.get("value", "").replace("$$", "$")
        for mount, folder in mounts.items():
            if value == mount or value.startswith(mount + "/"):
                value = str(folder) + value.removeprefix(mount)
        environment[variable["name"]] = value
    return environment


def _container(state: Raw, *, ready: bool) -> Raw:
    return {
        "containerStatuses": [
            {"name": names.CONTAINER, "ready": ready, "restartCount": 0, "image": "x", "imageID": "x", "state": state}
        ]
    }


async def main(server: str, token: str, namespace: str, folder: Path) -> None:
    """Run the kubelet until SIGTERM."""
    (folder / "volume").mkdir(parents=True, exist_ok=True)
    session = aiohttp.ClientSession(
        server, headers={"Authorization": f"Bearer {token}"}, read_bufsize=LINE_BYTES,
        connector=aiohttp.TCPConnector(ssl=False),
    )  # fmt: skip
    async with session:
        running = asyncio.ensure_future(Kubelet(PodClient(session, namespace), folder).run())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
        with suppress(asyncio.CancelledError):
            await running


if __name__ == "__main__":
    _, server, token, namespace, folder = sys.argv
    asyncio.run(main(server, token, namespace, Path(folder)))
