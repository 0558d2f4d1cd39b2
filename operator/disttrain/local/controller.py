"""The operator of a local run: the real reconciler and agent server, connected to the in-memory API server."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import socket
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime

from disttrain.local.api_server import LocalApiServer
from disttrain.local.kubelet import Kubelet
from disttrain_contract.agent_protocol import Assignment
from disttrain_operator.agent_server import AgentHub, AgentServer, PodIdentity
from disttrain_operator.agent_server.job_secrets import add_job_secret
from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.core.lifecycle.finish import is_finished
from disttrain_operator.kube.cache import Key
from disttrain_operator.manifests.pod import AgentEndpoint
from disttrain_operator.reconciler import Reconciler
from disttrain_operator.resources import recorder
from disttrain_operator.resources.apply import Applier
from disttrain_operator.resources.lookups import Lookups
from disttrain_operator.telemetry.metrics import Metrics
from disttrain_operator.workqueue import WorkQueue


class RendezvousPorts:
    """Reserves a free port for each incarnation. Pods have their own addresses, but local runs share the machine's.

    A socket that is bound but does not listen keeps the kernel from giving its port to anyone else, while rank 0 can
    still listen on it, because both set SO_REUSEADDR.
    """

    def __init__(self) -> None:
        self._sockets: dict[int, socket.socket] = {}

    def apply(self, assignment: Assignment) -> Assignment:
        """Return the assignment with the port of its incarnation."""
        members = assignment.membership
        if members is None:
            return assignment
        if members.incarnation not in self._sockets:
            reservation = socket.socket()
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(("", 0))
            self.close()  # Afterwards, so that the new port differs from the previous one.
            self._sockets[members.incarnation] = reservation
        port = self._sockets[members.incarnation].getsockname()[1]
        return replace(assignment, membership=replace(members, master_port=port))

    def close(self) -> None:
        """Release all ports."""
        while self._sockets:
            self._sockets.popitem()[1].close()


class LocalController:
    """Reconciles the job until it has ended. Create it inside the event loop that runs it.

    Args:
        api: Stores the job and its pods.
        kubelet: Runs the pods and knows their tokens.
        endpoint: The address of the agent server.
        now: Returns the current time.
    """

    def __init__(
        self, api: LocalApiServer, kubelet: Kubelet, endpoint: AgentEndpoint, now: Callable[[], datetime]
    ) -> None:
        self._api = api
        self._kubelet = kubelet
        self._key: Key = (api.job["metadata"]["namespace"], api.job["metadata"]["name"])
        self._ports = RendezvousPorts()
        self._secret_key = os.urandom(32)
        self._ended = asyncio.Event()
        self._hub = AgentHub(
            authenticate=self._authenticate, is_leader=lambda: True, on_change=lambda _: self.request_reconcile()
        )
        self._queue: WorkQueue[Key] = WorkQueue(self._reconcile, concurrency=1)
        lookups = Lookups(api)
        self._reconciler = Reconciler(
            api=api,
            cache=api.cache,
            lookups=lookups,
            applier=Applier(api, api.cache, lookups, self._assign, lambda: endpoint),
            recorder=recorder.Recorder(api, "local"),
            metrics=Metrics(),
            get_agent_status=self._hub.report_of,
            leading_seconds=lambda: math.inf,  # There is no earlier leader whose agents have to reconnect.
            accepting_seconds=lambda: self._hub.accepting_seconds,
            is_leader=lambda: True,
            now=now,
            is_local=True,
            paces_writes=False,
        )
        logging.getLogger(recorder.__name__).setLevel(logging.ERROR)  # The CLI prints the events itself.

    def request_reconcile(self) -> None:
        """Reconcile the job soon."""
        self._queue.add(self._key)

    async def run(self, listener: socket.socket) -> None:
        """Serve the agents on a listening socket until the job has ended and all of its pods have exited."""
        server = AgentServer(self._hub, None)
        await server.serve(listener)
        self.request_reconcile()
        tasks = {asyncio.create_task(self._queue.run()), asyncio.create_task(self._ended.wait())}
        try:
            done, _ = await asyncio.wait({*tasks, server.sweeper}, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await server.stop()
            self._ports.close()

    async def _reconcile(self, key: Key) -> float | None:
        removable = self._api.list_removable_pods()
        before = self._api.job
        was_idle = self._kubelet.is_idle
        requeue_after = await self._reconciler.reconcile(key)
        self._api.remove_pods(removable)  # Only now, so that the planner has seen their final reports.
        if self._is_rejected() or (was_idle and self._api.job is before and self._has_stopped()):
            self._ended.set()
        return requeue_after

    def _is_rejected(self) -> bool:
        cached = self._api.cache.job(self._key)
        admitted = find(cached.job.status.conditions, ConditionType.ADMITTED) if cached is not None else None
        return admitted is not None and admitted.status == "False"

    def _has_stopped(self) -> bool:
        cached = self._api.cache.job(self._key)
        assert cached is not None
        return is_finished(cached.job.status) or is_true(cached.job.status.conditions, ConditionType.SUSPENDED)

    def _assign(self, pod_uid: str, assignment: Assignment) -> bool:
        return self._hub.assign(pod_uid, add_job_secret(self._ports.apply(assignment), self._secret_key))

    async def _authenticate(self, token: str) -> PodIdentity | None:
        pod = self._kubelet.find_pod(token)
        return PodIdentity(pod["namespace"], pod["name"], pod["uid"]) if pod is not None else None
