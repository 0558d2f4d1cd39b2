"""Assembles the operator from its components and runs them until it is stopped or one of them fails.

Every replica watches the cluster and serves health probes. Only the replica that has the Lease reconciles jobs and
accepts agents.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial

from disttrain_contract.agent_protocol import Assignment
from disttrain_operator import handlers, kopf_settings
from disttrain_operator.agent_server import AgentHub, AgentServer, PodIdentity
from disttrain_operator.agent_server.job_secrets import add_job_secret
from disttrain_operator.agent_server.tls import Certificates
from disttrain_operator.agent_server.tokens import build_authenticator
from disttrain_operator.core.model import GangScheduler, Job
from disttrain_operator.core.workers import node_health
from disttrain_operator.kube.cache import Cache, Key
from disttrain_operator.kube.client import KubeClient
from disttrain_operator.kube.discovery import Discovery
from disttrain_operator.kube.kinds import DISRUPTION_BUDGETS, NETWORK_POLICIES, POD_GROUPS, PODS, Raw
from disttrain_operator.kube.leader import Leader
from disttrain_operator.kube.resync import Resync
from disttrain_operator.manifests import disruption_budget, node_history, pod_group
from disttrain_operator.manifests.network_policy import build_network_policy_spec
from disttrain_operator.manifests.permissions import check_permissions
from disttrain_operator.manifests.pod import AgentEndpoint
from disttrain_operator.reconciler import Reconciler
from disttrain_operator.resources.apply import Applier
from disttrain_operator.resources.autoscalers import read_scale_ups
from disttrain_operator.resources.lookups import Lookups
from disttrain_operator.resources.node_records import NodeRecordStore
from disttrain_operator.resources.nodes import NodeWatch
from disttrain_operator.resources.owned import OwnedKind, OwnedObjects
from disttrain_operator.resources.pod_events import read_pod_events
from disttrain_operator.resources.preemptions import read_evictions
from disttrain_operator.resources.recorder import Recorder
from disttrain_operator.resources.workloads import Workloads
from disttrain_operator.settings import Settings
from disttrain_operator.telemetry import logs
from disttrain_operator.telemetry.health import HealthServer
from disttrain_operator.telemetry.job_metrics import JobCollector
from disttrain_operator.telemetry.metrics import Metrics
from disttrain_operator.workqueue import ReconcileResult, WorkQueue

logger = logging.getLogger(__name__)

STUCK_SECONDS = 300.0
"""How long a reconcile may take, or the queue may start none, before liveness fails.

A reconcile makes a few requests of 30 s at most.
"""
ALL_INTERFACES = ""
"""All IPv4 addresses, and all IPv6 addresses if the kernel supports them."""


class Operator:
    """The components of one operator replica. Create it inside the event loop that runs it."""

    def __init__(
        self,
        settings: Settings,
        cluster: KubeClient,
        priority_api: KubeClient,
        metrics: Metrics,
        now: Callable[[], datetime],
    ) -> None:
        """Create the components.

        Args:
            settings: The operator's settings.
            cluster: The client for child objects, events and lists.
            priority_api: A client with separate connections for the Lease, token reviews and job status, which must not
                queue behind the creation of a thousand pods.
            metrics: The Prometheus metrics.
            now: Returns the current time.
        """
        self.settings = settings
        self.cluster = cluster
        self.metrics = metrics
        self.certificates = Certificates(settings.tls_dir) if settings.tls_dir is not None else None
        self.cache = Cache()
        self.discovery = Discovery(cluster)
        self.leader = Leader(
            priority_api,
            namespace=settings.operator_namespace,
            name=settings.lease_name,
            identity=settings.operator_pod,
            now=now,
        )
        self.hub = AgentHub(
            authenticate=build_authenticator(priority_api), is_leader=self.leader, on_change=self._on_agent_change
        )
        self._now = now
        self.workloads = Workloads(cluster, self.discovery, self._add_job, self._get_agent_endpoint, self._check_pod)
        self.nodes = NodeWatch(cluster, settings, self._on_node_change)
        self.node_store = NodeRecordStore(
            api=cluster,
            namespace=settings.operator_namespace,
            name=node_history.name_config_map(settings.lease_name),
            not_ready=self.nodes.not_ready,
            now=now,
        )
        self.reconciler = self._build_reconciler(priority_api, now)
        self.queue: WorkQueue[Key] = WorkQueue(
            self.reconciler.reconcile,
            on_add=lambda: metrics.count("workqueue_adds"),
            on_handled=self._on_reconciled,
            context=lambda key: logs.log_context(namespace=key[0], job=key[1]),
            get_group=lambda key: key[0],
        )
        self.resync = Resync(cluster, self.cache, settings.watch_namespaces, self.queue.add)
        self.agent_server = AgentServer(self.hub, self.certificates.context if self.certificates is not None else None)
        self.health = HealthServer(
            metrics, live=self._get_liveness_checks(), ready={"watches": self._check_cache_synced}
        )
        metrics.on_scrape(self._update_gauges)
        metrics.add_collector(JobCollector(self._list_reported_jobs, now, settings.metrics_max_jobs))

    def _build_reconciler(self, priority_api: KubeClient, now: Callable[[], datetime]) -> Reconciler:
        lookups = Lookups(self.cluster)
        return Reconciler(
            api=priority_api,
            cache=self.cache,
            lookups=lookups,
            applier=Applier(
                self.cluster,
                self.cache,
                lookups,
                self._assign,
                self._get_agent_endpoint,
                pod_permissions=self.settings.pod_permissions,
            ),
            recorder=Recorder(self.cluster, self.settings.operator_pod),
            metrics=self.metrics,
            get_agent_status=self.hub.report_of,
            leading_seconds=lambda: self.hub.leading_seconds,
            accepting_seconds=lambda: self.hub.accepting_seconds,
            reachable_seconds=lambda: self.hub.reachable_seconds,
            is_leader=self.leader,
            now=now,
            owned=OwnedObjects(self.cluster, self.discovery, self._list_owned_kinds(now)),
            workloads=self.workloads,
            gang=self.settings.gang,
            read_scale_ups=partial(read_scale_ups, self.cluster),
            read_pod_events=partial(read_pod_events, self.cluster.list_objects),
            read_evictions=partial(read_evictions, self.cluster.list_objects),
            node_records=self.node_store.records,
            trusted_nodes=self.settings.trusted_nodes,
            unhealthy_nodes=self.nodes.problems,
            not_ready_nodes=self.nodes.not_ready,
            node_sizes=self.nodes.sizes,
            max_claim_bytes=self.settings.max_claim_size,
            max_hold=timedelta(seconds=self.settings.max_hold),
        )

    def _list_owned_kinds(self, now: Callable[[], datetime]) -> list[OwnedKind]:
        kinds: list[OwnedKind] = []
        if self.settings.disruption_budgets:
            kinds.append(
                OwnedKind(
                    kind=DISRUPTION_BUDGETS,
                    name="PodDisruptionBudget",
                    build_spec=lambda job: disruption_budget.build_spec(job, self.settings.gang, now()),
                )
            )
        if (gang := self.settings.gang).scheduler in POD_GROUPS:
            kinds.append(
                OwnedKind(
                    kind=POD_GROUPS[gang.scheduler],
                    name="PodGroup",
                    build_spec=partial(pod_group.build_spec, policy=gang),
                    precedes_pods=True,
                    is_optional=gang.scheduler is GangScheduler.KUBERNETES,
                )
            )
        if self.settings.job_ingress is not None:
            build_spec = partial(build_network_policy_spec, extra_ingress=self.settings.job_ingress)
            kinds.append(OwnedKind(kind=NETWORK_POLICIES, name="NetworkPolicy", build_spec=build_spec))
        return kinds

    async def run(self, stop: asyncio.Event, started: asyncio.Event) -> None:
        """Run until `stop` is set, or until a restart is needed to watch a namespace that has become accessible.

        The error of any component that ends is raised. `started` is set once the watches are running.
        """
        await self.health.start(ALL_INTERFACES, self.settings.health_port)
        await self.agent_server.start(ALL_INTERFACES, self.settings.stream_port)
        watching = asyncio.create_task(self._watch(started), name="watch")
        workers = [
            asyncio.create_task(self.resync.run(), name="resync"),
            asyncio.create_task(self.nodes.run(), name="nodes"),
            asyncio.create_task(self._lead(), name="lead"),
            asyncio.create_task(self._renew_certificates(), name="certificates"),
        ]
        stop_triggers: set[asyncio.Task[object]] = {
            asyncio.create_task(stop.wait(), name="stop"),
            asyncio.create_task(self.resync.wait_for_new_access(), name="reopened"),
        }
        try:
            done, _ = await asyncio.wait(
                {watching, self.agent_server.sweeper, *stop_triggers, *workers}, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                task.result()
                if task not in stop_triggers:
                    raise RuntimeError(f"the {task.get_name()} task exited unexpectedly")
        finally:
            await _cancel(*stop_triggers, *workers)
            await self.leader.release()
            await self.agent_server.stop()
            await _cancel(watching)  # Last, because kopf cancels every task that was started after it.
            await self.health.stop()

    async def _watch(self, started: asyncio.Event) -> None:
        watch = handlers.Watch(
            self.cache,
            self.queue.add,
            on_pod_gone=self.hub.forget,
            on_event=self._on_watch_event,
            on_relist=self.resync.on_relist,
        )
        registry = handlers.build_registry(watch, self.cluster.credentials)
        await self.resync.listable.wait()
        await handlers.watch_forever(
            registry, self.resync.namespaces, started=started, settings=kopf_settings.build_settings()
        )

    async def _lead(self) -> None:
        """Acquire the lease and reconcile, but only once the cache is complete.

        Missing pods would look like failures.
        """
        await self.resync.synced.wait()
        await self.leader.acquire()
        self.queue.reset_wait_times()
        leading = {
            asyncio.create_task(self.leader.keep_renewing(), name="lease"),
            asyncio.create_task(self._process_queue(), name="queue"),
            asyncio.create_task(self.node_store.run(), name="node records"),
            asyncio.create_task(
                self.workloads.watch(self.cluster.watch_metadata, self.resync.namespaces, self._now), name="workloads"
            ),
        }
        try:
            done, _ = await asyncio.wait(leading, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            await _cancel(*leading)

    async def _process_queue(self) -> None:
        """Process the queue once the cache is current. The previous leader may have handled missed events."""
        await self.resync.wait_until_current()
        await self.node_store.sync()
        self._add_all_jobs()
        await self.queue.run()

    def _add_all_jobs(self) -> None:
        for cached in list(self.cache.jobs()):
            self.queue.add((cached.job.namespace, cached.job.name))

    async def _renew_certificates(self) -> None:
        if self.certificates is not None:
            await self.certificates.run(self._add_all_jobs)
        await asyncio.Event().wait()

    def _get_agent_endpoint(self) -> AgentEndpoint:
        return AgentEndpoint(
            url=self.settings.stream_url,
            ca=self.certificates.ca if self.certificates is not None else "",
            image=self.settings.image,
            assigned_user_ids=self.settings.assigned_user_ids,
        )

    def _assign(self, pod_uid: str, assignment: Assignment) -> bool:
        key = self.certificates.secret_key if self.certificates is not None else b""  # Only tests run without TLS.
        return self.hub.assign(pod_uid, add_job_secret(assignment, key))

    async def _check_pod(self, pod: Raw) -> None:
        check_permissions(pod, self.settings.pod_permissions)
        await self.cluster.dry_run(PODS, pod)

    def _add_job(self, key: Key) -> None:
        self.queue.add(key)

    def _on_agent_change(self, pod: PodIdentity) -> None:
        if (key := self.cache.key_of_pod(pod.uid)) is not None:
            self.queue.add(key)

    def _on_node_change(self, node: str) -> None:
        for cached in self.cache.jobs():
            key = (cached.job.namespace, cached.job.name)
            if any(node == pod.node or node in pod.excluded_nodes for pod in self.cache.pods(key, cached.job.uid)):
                self.queue.add(key)

    def _on_watch_event(self, resource: str) -> None:
        self.metrics.count("watch_events", resource)
        self.metrics.set_to_now("watch_last_event_timestamp_seconds", resource)

    def _on_reconciled(self, result: ReconcileResult) -> None:
        self.metrics.count("reconcile", result.outcome)
        if result.outcome != "success":
            self.metrics.count("workqueue_retries")
        self.metrics.observe("reconcile_duration_seconds", result.duration)
        self.metrics.observe("workqueue_queue_duration_seconds", result.waited)

    def _list_reported_jobs(self) -> list[Job]:
        """Return the jobs for the metrics. A follower has none, or a sum over the replicas would count each twice."""
        return [cached.job for cached in self.cache.jobs()] if self.leader() else []

    def _update_gauges(self) -> None:
        is_leader = self.leader()  # A follower queues keys but does not process them.
        self.metrics.set("workqueue_depth", self.queue.depth if is_leader else 0)
        self.metrics.set("workqueue_oldest_seconds", self.queue.oldest_seconds if is_leader else 0.0)
        self.metrics.set("watch_missed_objects", self.resync.missed)
        self.metrics.set("leader", self.leader())
        self.metrics.set("agents_connected", self.hub.connected)
        self.metrics.set_all("jobs", Counter(job.status.state or "New" for job in self._list_reported_jobs()))
        scores = node_health.score_nodes(self.node_store.records.history, self._now(), self.settings.trusted_nodes)
        self.metrics.set_all("node_failure_score", {s.node: round(s.score, 3) for s in reversed(scores)})

    def _get_liveness_checks(self) -> dict[str, Callable[[], str | None]]:
        return {"watches": self.resync.check_health, "queue": self._check_queue, "lease": self.leader.check_health}

    def _check_queue(self) -> str | None:
        age = self.queue.stuck_seconds if self.leader() else 0.0
        return f"a job has been waiting for its reconcile for {age:.0f} s" if age > STUCK_SECONDS else None

    def _check_cache_synced(self) -> str | None:
        return None if self.resync.synced.is_set() else "the cache has not synced yet"


async def _cancel(*tasks: asyncio.Task[object]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
