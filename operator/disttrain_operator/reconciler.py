"""Reconciles one job: observe, plan, write the status, then record events and execute actions.

The work queue calls `Reconciler.reconcile`. All decisions are made by `core.plan`; this module only fixes the order of
the I/O. That order makes a crash at any point harmless. The status is written first, and only if the job is unchanged
since it was read. The actions are idempotent, and any later reconcile that sees the same state repeats them.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from http import HTTPStatus

from disttrain_contract import labels
from disttrain_contract.agent_protocol import Assignment
from disttrain_operator.agent_server import observe_agent
from disttrain_operator.agent_server.hub import AgentStatus
from disttrain_operator.core.actions import (
    Action,
    Assign,
    CreateClaim,
    CreatePod,
    CreateService,
    DeletePod,
    Event,
    ExpandClaim,
    Plan,
    UpdateCa,
)
from disttrain_operator.core.admission import CONTROLLER_NAME, apply_claim_access_modes
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.lifecycle import runtime
from disttrain_operator.core.lifecycle.finish import is_finished
from disttrain_operator.core.lifecycle.gang import may_join_pod_group
from disttrain_operator.core.lifecycle.queueing import list_changes
from disttrain_operator.core.model import AgentView, GangPolicy, Job, NodeProblem, ObservedJob, Pod
from disttrain_operator.core.plan import plan
from disttrain_operator.core.pod_problems import PodRefusal
from disttrain_operator.core.recovery import avoidance, replacement
from disttrain_operator.core.scheduling import Amounts
from disttrain_operator.core.timing import earliest
from disttrain_operator.core.workers.members import member_indices
from disttrain_operator.core.workers.rank_label import list_label_changes
from disttrain_operator.kube.cache import Cache, CachedJob, Key
from disttrain_operator.kube.errors import ClusterError, Conflict, NotFound, Rejected, find_pod_refusal
from disttrain_operator.kube.kinds import JOBS, POD_GROUPS, Api, Raw
from disttrain_operator.manifests import pacing, queue_names, status
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.parsing.status_limits import shorten_status
from disttrain_operator.resources import claim_deletion, runtimes
from disttrain_operator.resources.apply import Applier, FailedAction, Postponed
from disttrain_operator.resources.lookups import Children, Lookups
from disttrain_operator.resources.node_records import NodeRecords
from disttrain_operator.resources.owned import OwnedObjects, OwnedRecord
from disttrain_operator.resources.pod_events import ReadEvents, SandboxWatch
from disttrain_operator.resources.pod_retries import PodRetries
from disttrain_operator.resources.preemptions import PreemptionWatch, ReadEvictions
from disttrain_operator.resources.recorder import Recorder
from disttrain_operator.resources.workloads import Workloads
from disttrain_operator.telemetry import logs
from disttrain_operator.telemetry.metrics import Metrics
from disttrain_operator.timing.pod_timers import PodTimers
from disttrain_operator.timing.rate_limit import TokenBucket
from disttrain_operator.timing.start_burst import RECHECK_INTERVAL, StartBurst
from disttrain_operator.workqueue import MAX_BACKOFF

REQUEUE_NOW = 0.0
EVENT_WAIT_SECONDS = 0.5
"""How long a reconcile waits for its events to be written. Agents may be waiting for the next reconcile."""
CA_RETRY = timedelta(seconds=5)
LABEL_RETRY = timedelta(seconds=1)
REFUSED_LABEL_RETRY = timedelta(seconds=30)
CA_DELIVERY_TIME = timedelta(seconds=90)
"""How long a kubelet may take to pass a new CA to an agent: its sync period with jitter. It usually takes a second."""
REFUSED_JOBS_PER_SECOND = 5
"""The rate at which the jobs of one namespace eventually retry refused pods, however many they are."""


class NotLeader(ClusterError):
    """The lease expired during a reconcile, so this process must not write anything else."""


class ActionsFailed(ClusterError):
    """Some actions failed, so the reconcile is retried with a back-off."""


@dataclass(frozen=True, slots=True)
class PendingEvents:
    """The events of a status write, with the resourceVersion and the time of that write."""

    events: tuple[Event, ...]
    version: str
    at: datetime


@dataclass(slots=True)
class JobMemory:
    """This process's record of a job between reconciles. Losing it does not affect correctness."""

    last_write: datetime | None = None
    speed_window: pacing.SpeedWindow | None = None
    steps_per_second: float = 0.0
    claim_create_error: str | None = None
    pod_refusal: PodRefusal | None = None
    pod_create_error: str | None = None
    pod_retries: PodRetries = field(default_factory=PodRetries)
    pod_timers: PodTimers = field(default_factory=PodTimers)
    sandboxes: SandboxWatch = field(default_factory=SandboxWatch)
    preemptions: PreemptionWatch = field(default_factory=PreemptionWatch)
    seen_indices: set[int] = field(default_factory=set)
    """The worker indices for which this process has seen a pod."""
    write_limiter: TokenBucket = field(default_factory=TokenBucket)
    """Limits the status writes that record only observations."""
    pending_events: tuple[PendingEvents, ...] = ()
    """Events that are deferred to the reconcile that acts on their status write, so that they do not delay it."""
    owned: OwnedRecord | None = None
    label_retry_at: datetime | None = None
    ca_retry_at: datetime | None = None
    ca_delivered_at: datetime | None = None
    """Set while agents may still be waiting for a new CA. Their silence then says nothing about their nodes."""


@dataclass(slots=True, kw_only=True)
class Reconciler:
    """Connects the planner to the cache, the agents and the API server.

    Attributes:
        get_agent_status: Returns the hub's state of an agent, given the pod's UID.
        leading_seconds: Returns `AgentHub.leading_seconds`.
        accepting_seconds: Returns `AgentHub.accepting_seconds`.
        reachable_seconds: Returns `AgentHub.reachable_seconds`. A local run cannot be cut off from its agents.
        owned: Maintains the objects beside the pods. A local run has none.
        workloads: The connection to Kueue, or None without a cluster.
        gang: How jobs get all their pods or none.
        read_scale_ups: Returns `ObservedJob.scale_ups` for a namespace.
        read_pod_events: Returns the events of a pod. A local run has none.
        read_evictions: Returns the events with which KAI explains the preemptions of a job's pods.
        trusted_nodes: Nodes that are never avoided.
        unhealthy_nodes: `NodeWatch.problems`, which the watch keeps up to date.
        not_ready_nodes: `NodeWatch.not_ready`.
        node_sizes: `NodeWatch.sizes`.
        max_claim_bytes: The size up to which claims are expanded.
        max_hold: The longest time for which a job may wait for an update.
        is_local: Whether this is `disttrain run --local`.
        paces_writes: Whether status writes that only record observations are delayed, to protect the API server.
    """

    api: Api
    cache: Cache
    lookups: Lookups
    applier: Applier
    recorder: Recorder
    metrics: Metrics
    get_agent_status: Callable[[str], AgentStatus]
    leading_seconds: Callable[[], float | None]
    accepting_seconds: Callable[[], float]
    is_leader: Callable[[], bool]
    now: Callable[[], datetime]
    reachable_seconds: Callable[[], float] = lambda: math.inf
    owned: OwnedObjects | None = None
    workloads: Workloads | None = None
    gang: GangPolicy = field(default_factory=GangPolicy)
    read_scale_ups: Callable[[str], Awaitable[dict[str, datetime]]] | None = None
    read_pod_events: ReadEvents | None = None
    read_evictions: ReadEvictions | None = None
    node_records: NodeRecords = field(default_factory=NodeRecords)
    trusted_nodes: frozenset[str] = frozenset()
    unhealthy_nodes: dict[str, NodeProblem] = field(default_factory=dict)
    not_ready_nodes: set[str] = field(default_factory=set)
    node_sizes: dict[str, Amounts] = field(default_factory=dict)
    max_claim_bytes: int = 0
    max_hold: timedelta = timedelta(0)
    is_local: bool = False
    paces_writes: bool = True
    _memory: dict[Key, JobMemory] = field(default_factory=dict)
    _event_tasks: set[asyncio.Task[None]] = field(default_factory=set)
    _burst: StartBurst = field(default_factory=StartBurst)

    async def reconcile(self, key: Key) -> float | None:
        """Reconcile the job with this namespace and name.

        Returns:
            The seconds after which to reconcile again, or None to wait for the next change.

        Raises:
            ClusterError: A request failed or the lease was lost. The queue retries with a back-off.
        """
        cached = self.cache.job(key)
        if cached is None or cached.job.deleting:
            self._stop_terminating_pods(key)
        if cached is None:
            self._forget(key)
            return None
        job = cached.job
        self.node_records.add_job(job, self.now())
        if job.deleting and job.has_claim_finalizer:
            await self._finalize(job)
        if job.deleting or job.spec.managed_by not in (None, CONTROLLER_NAME):
            return None
        if not cached.is_complete:
            await self._complete_job(key, job)
            return await self.reconcile(key)
        if claim_deletion.needs_finalizer(job) and not self.is_local:
            await self._create_service_early(job)
            await self._set_finalizer(job, is_present=True)
            return REQUEUE_NOW
        return await self._reconcile_job(key, cached)

    async def _finalize(self, job: Job) -> None:
        self._require_leadership()
        if (warning := await claim_deletion.delete_claim(self.api, job)) is not None:
            await self.recorder.record_warning(job, "ClaimKept", warning, self.now())
        await self._set_finalizer(job, is_present=False)

    async def _create_service_early(self, job: Job) -> None:
        """Give a job that may never start its Service, whose owner is the only lasting sign of `--cascade=orphan`."""
        self._require_leadership()
        for failure in await self.applier.apply(job, [CreateService()], self.now()):
            if not isinstance(failure.error, Rejected):  # A job can train without its Service.
                raise ActionsFailed(failure.message)

    async def _set_finalizer(self, job: Job, *, is_present: bool) -> None:
        self._require_leadership()
        try:
            stored = await claim_deletion.set_finalizer(self.api, job, is_present=is_present)
        except Rejected as error:
            message = f"cannot update the finalizer {labels.CLAIM_FINALIZER}: {error}"
            await self.recorder.record_warning(job, "ActionRefused", message, self.now())
            raise
        if stored is None:
            self.cache.delete_job(job.uid)
        else:
            self.cache.update_job(stored, force=True)

    async def _reconcile_job(self, key: Key, cached: CachedJob) -> float | None:
        job = cached.job
        logs.add_context(incarnation=job.status.incarnation)
        now = self.now()
        self._require_leadership()

        queue = await self.workloads.observe(job, now) if self.workloads is not None else None
        pods = self.cache.pods(key, job.uid) + self.lookups.list_unlabeled_pods(key, now)
        await self._distribute_ca(key, job, now)
        if (seconds := self._get_reconnect_wait(job, pods)) is not None:
            return seconds
        pods_only = self._burst.may_postpone(job.status, now) and not self._has_agent(pods)
        children = await self._get_children(key, job, now, pods_only=pods_only)
        memory = self._get_memory(key, job)
        memory.seen_indices.update(pod.index for pod in pods if not pod.foreign)
        timed = memory.pod_timers.update(pods, now)
        if self.read_pod_events is not None:
            timed = await memory.sandboxes.update(timed, job.namespace, self.read_pod_events, now)
        if self.read_evictions is not None:
            timed = await memory.preemptions.update(job, timed, self.read_evictions, now)
        observed = self._build_observed_job(job, timed, children, memory)
        observed = replace(observed, queue=queue)
        decision = await self._plan(observed, now)
        memory.speed_window = pacing.update_speed_window(memory.speed_window, decision.status, now)
        memory.steps_per_second = pacing.steps_per_second(memory.speed_window, decision.status, now)

        pods_only = pods_only and self._burst.may_postpone(decision.status, now)
        write_at = self._get_write_time(job, decision, memory, now, pods_only=pods_only)
        if pacing.has_same_intent(job.status, decision.status):
            self._require_leadership()
            self.applier.send_assignments(decision.actions)  # They depend only on the stored status.
        if write_at is not None and write_at <= now:
            version = await self._write_status(cached, decision, memory, now)
            write_at = None
            if version is None:
                return REQUEUE_NOW
            memory.pending_events += (PendingEvents(decision.events, version, now),)
            if decision.requeue_at == now and not decision.actions:
                return REQUEUE_NOW

        self._require_leadership()
        try:
            if await self._execute(job, decision, children, memory, now, pods_only=pods_only):
                return REQUEUE_NOW
        finally:  # A refused action must not keep the quota from being given back.
            await self._sync_workloads(observed, now)
            await self._move_rank_label(key, replace(job, status=decision.status), memory, now)
        owned_check = memory.owned.next_check if memory.owned is not None else None
        requeue_at = earliest(
            decision.requeue_at,
            write_at,
            self._get_reconnect_deadline(now),
            self.lookups.next_expiry(key),
            self.workloads.next_retry(key) if self.workloads is not None else None,
            memory.pod_timers.next_deadline,
            memory.sandboxes.next_read,
            now + RECHECK_INTERVAL if pods_only else owned_check,
            memory.pod_retries.next_retry,
            memory.label_retry_at,
            memory.ca_retry_at,
            memory.ca_delivered_at,
        )
        return max(0.0, (requeue_at - now).total_seconds()) if requeue_at is not None else None

    async def _distribute_ca(self, key: Key, job: Job, now: datetime) -> None:
        """Update the pods that trust another CA. This precedes the plan, which waits for their agents to connect."""
        memory = self._get_memory(key, job)
        if memory.ca_delivered_at is not None and memory.ca_delivered_at <= now:
            memory.ca_delivered_at = None
        if memory.ca_retry_at is not None and now < memory.ca_retry_at:
            return
        current = hash(self.applier.get_endpoint().ca)
        alive = (pod for pod in self.cache.pods(key, job.uid) if not pod.foreign and pod.exit is None)
        updates = [UpdateCa(pod.name, pod.uid) for pod in alive if pod.ca_hash not in (None, current)]
        failed = await self.applier.apply(job, updates, now) if updates else ()
        memory.ca_retry_at = now + CA_RETRY if failed else None
        if len(failed) < len(updates):
            memory.ca_delivered_at = now + CA_DELIVERY_TIME
        if refusal := next((f.message for f in failed if _is_reportable(f.error)), None):
            await self.recorder.record_warning(job, "ActionRefused", refusal, now)

    async def _move_rank_label(self, key: Key, job: Job, memory: JobMemory, now: datetime) -> None:
        """Put the label of rank 0 on the right pod. This follows the plan's actions, so that it delays no recovery."""
        if self.is_local or (memory.label_retry_at is not None and now < memory.label_retry_at):
            return
        memory.label_retry_at = None
        if not (changes := list_label_changes(job, self.cache.pods(key, job.uid))):
            return
        self._require_leadership()
        failed = await self.applier.apply(job, changes, now)
        if refusal := next((f.message for f in failed if _is_reportable(f.error)), None):
            memory.label_retry_at = now + REFUSED_LABEL_RETRY
            await self.recorder.record_warning(job, "ActionRefused", refusal, now)
        elif failed:
            memory.label_retry_at = now + LABEL_RETRY

    def _get_write_time(
        self, job: Job, decision: Plan, memory: JobMemory, now: datetime, *, pods_only: bool
    ) -> datetime | None:
        """Return when to write the planned status, or None if it is unchanged or left to a later reconcile."""
        is_observation = pacing.has_same_intent(job.status, decision.status) and decision.requeue_at != now
        if is_observation and pods_only and job.status.incarnation > 0:
            return None
        last_write = memory.last_write if self.paces_writes else None
        write_at = pacing.next_write_time(job.status, decision.status, last_write, now)
        is_due = self.paces_writes and write_at is not None and write_at <= now
        if is_observation and is_due and not memory.write_limiter.try_acquire(now):
            return now + pacing.PROGRESS_INTERVAL  # A pod keeps changing its report.
        return write_at

    def _stop_terminating_pods(self, key: Key) -> None:
        """Tell the agents of a deleted job that no replacement is coming."""
        for uid, owner in self.cache.list_pod_owners(key):
            if (report := self.get_agent_status(uid).report) is not None and report.holds_sigterm:
                stop = Assignment(job_uid=owner, incarnation=report.incarnation, stop="the job was deleted")
                self.applier.send_assignments([Assign(uid, stop)])

    def _forget(self, key: Key) -> None:
        self._memory.pop(key, None)
        self.lookups.forget(key)
        if self.workloads is not None:
            self.workloads.forget(key)

    async def _sync_workloads(self, observed: ObservedJob, now: datetime) -> None:
        if self.workloads is None or observed.queue is None:
            return
        self._require_leadership()
        if (error := await self.workloads.apply(observed.job, list_changes(observed), now)) is not None:
            await self.recorder.record_warning(observed.job, "ActionRefused", error, now)

    def _get_memory(self, key: Key, job: Job) -> JobMemory:
        memory = self._memory.setdefault(key, JobMemory())
        if self.owned is not None and (memory.owned is None or memory.owned.job_uid != job.uid):
            memory.owned = self.owned.start_record(job)
        return memory

    async def _plan(self, observed: ObservedJob, now: datetime) -> Plan:
        """Plan a job, after reading its runtime and the autoscalers' events if they are needed."""
        release_at = observed.job.status.gang.release_at
        is_overdue = (release_at is not None and release_at <= now) or avoidance.has_overdue_member(observed, now)
        if self.read_scale_ups is not None and (is_overdue or replacement.needs_scale_ups(observed, now)):
            observed = replace(observed, scale_ups=await self.read_scale_ups(observed.job.namespace))
        ref = observed.job.spec.runtime
        if ref is None or not runtime.is_needed(observed):
            return plan(observed, now)
        current = await runtimes.read_runtime(self.api, observed.job.namespace, ref)
        decision = plan(replace(observed, runtime=current), now)
        return replace(decision, requeue_at=earliest(decision.requeue_at, now + runtimes.RETRY))

    def _require_leadership(self) -> None:
        if not self.is_leader():
            raise NotLeader("this replica is no longer the leader")

    def _has_agent(self, pods: Sequence[Pod]) -> bool:
        return any(self.get_agent_status(pod.uid).last_seen_age is not None for pod in pods)

    def _get_reconnect_wait(self, job: Job, pods: Sequence[Pod]) -> float | None:
        """Return how many seconds a new leader should wait for the job's agents to reconnect, or None."""
        remaining = observe_agent.RECONNECT_SECONDS - (self.leading_seconds() or 0.0)
        expected = (pod for pod in pods if observe_agent.is_reconnect_expected(job, pod))
        if remaining > 0 and any(self.get_agent_status(pod.uid).report is None for pod in expected):
            return remaining
        return None

    def _get_reconnect_deadline(self, now: datetime) -> datetime | None:
        """Return when agents that have not connected to this leader begin to count as silent."""
        remaining = observe_agent.RECONNECT_SECONDS - self.accepting_seconds()
        return now + timedelta(seconds=remaining) if remaining >= 0 else None

    async def _get_children(self, key: Key, job: Job, now: datetime, *, pods_only: bool) -> Children | None:
        """Look up the Service and the claim, unless the job does not need them now."""
        if is_finished(job.status) or job.spec.suspend or (pods_only and job.spec.claim is None):
            self.lookups.forget(key)
            return None
        children = await self.lookups.get_children(job, now)
        if children.claim is not None and claim_deletion.must_retain(job, children.claim):
            self._require_leadership()
            if (warning := await claim_deletion.retain_claim(self.api, job, children.claim.name)) is not None:
                await self.recorder.record_warning(job, "ActionRefused", warning, now)
            self.lookups.record_claim_retained(job)
        return children

    def _build_observed_job(
        self, job: Job, pods: Sequence[Pod], children: Children | None, memory: JobMemory
    ) -> ObservedJob:
        return ObservedJob(
            job=job,
            pods=tuple(replace(pod, agent=self._get_agent_view(job, pod, memory)) for pod in pods),
            claim=children.claim if children is not None else None,
            service_exists=children is None or children.service_exists,
            pod_create_error=memory.pod_create_error,
            pod_refusal=memory.pod_refusal,
            claim_create_error=memory.claim_create_error,
            node_history=self.node_records.history,
            gang=self.gang,
            ignored_queue=None if self.is_local else queue_names.describe_ignored_queue(job, self.gang),
            trusted_nodes=self.trusted_nodes,
            unhealthy_nodes=dict(self.unhealthy_nodes),
            not_ready_nodes=frozenset(self.not_ready_nodes),
            reachable_seconds=self.reachable_seconds(),
            accepting_seconds=self.accepting_seconds(),
            node_sizes=tuple(self.node_sizes.values()),
            max_claim_bytes=self.max_claim_bytes,
            max_hold=self.max_hold,
            is_local=self.is_local,
            steps_per_second=memory.steps_per_second,
            never_seen=frozenset(member_indices(job)) - memory.seen_indices,
        )

    def _get_agent_view(self, job: Job, pod: Pod, memory: JobMemory) -> AgentView | None:
        view = observe_agent.build_agent_view(self.get_agent_status(pod.uid))
        if memory.ca_delivered_at is not None:
            return view
        return view or observe_agent.build_missing_agent_view(job, pod, self.accepting_seconds())

    async def _write_status(self, cached: CachedJob, decision: Plan, memory: JobMemory, now: datetime) -> str | None:
        """Write the planned status and return the new resourceVersion.

        Returns None, with the cache refreshed, if the job has been modified or deleted since it was read.
        """
        job = cached.job
        is_running = is_true(decision.status.conditions, ConditionType.RUNNING)
        eta = pacing.eta_seconds(memory.speed_window, decision.status, now) if is_running else None
        body = _build_status_update(job, cached.version, status.to_wire(decision.status, eta_seconds=eta))
        try:
            written = await self.api.replace(JOBS, body, "status")
        except Conflict, NotFound:
            await self._refresh_job(job)
            return None
        except Rejected as error:  # For example by an admission policy. Only an event can report that.
            await self.recorder.record_warning(job, "ActionRefused", str(error), now)
            raise
        if (stored := self.cache.job(self.cache.update_job(written))) is not None:
            self.node_records.add_job(stored.job, now)  # The job may be deleted before its next reconcile.
        memory.last_write = now
        if job.status.incarnation == 0 < decision.status.incarnation:
            self._burst.record_start(job.uid, now)
        logs.add_context(incarnation=decision.status.incarnation)
        self.metrics.record_transition(job.status, decision.status)
        return str(written.get("metadata", {}).get("resourceVersion", ""))

    async def _refresh_job(self, job: Job) -> None:
        try:
            self.cache.update_job(await self.api.get(JOBS, job.namespace, job.name), force=True)
        except NotFound:
            self.cache.delete_job(job.uid)

    async def _complete_job(self, key: Key, job: Job) -> None:
        """Read a job whose large fields the cache has dropped, unless the watch delivers it first."""
        try:
            current = await self.api.get(JOBS, job.namespace, job.name)
        except NotFound:
            self.cache.delete_job(job.uid)
            return
        if (cached := self.cache.job(key)) is not None and not cached.is_complete:
            self.cache.update_job(current, force=True)
        if (cached := self.cache.job(key)) is not None and not cached.is_complete:
            raise Conflict(f"job {job.name} was deleted while it was being read")

    async def _execute(
        self, job: Job, decision: Plan, children: Children | None, memory: JobMemory, now: datetime, *, pods_only: bool
    ) -> bool:
        """Execute the actions and record the pending events. Return whether to reconcile again immediately.

        With `pods_only`, whatever the pods do not wait for is left to a later reconcile. See `start_burst`.
        """
        to_create = {action.index for action in decision.actions if isinstance(action, CreatePod)}
        backing_off = {index for index in to_create if memory.pod_retries.is_backing_off(index, now)}
        actions = [a for a in decision.actions if not isinstance(a, CreatePod) or a.index not in backing_off]
        actions = [a for a in actions if not (pods_only and isinstance(a, CreateService))]

        events = None if pods_only else self._start_events(job, memory)
        claim = children.claim if children is not None else None
        resolved = apply_claim_access_modes(job, claim)
        planned = replace(resolved, status=decision.status)
        actions, failed = await self._prepare_pods(planned, actions, memory, now)
        failed += await self.applier.apply(resolved, actions, now, memory.pod_retries)
        if not pods_only:
            await self._sync_owned(planned, memory, now, before_pods=False)
        if events is not None:
            await asyncio.wait({events}, timeout=EVENT_WAIT_SECONDS)

        failed_pods = {f.action.index: f for f in failed if isinstance(f.action, CreatePod)}
        # All admissions can be written long before the last job gets its pods, so creating them prolongs the burst.
        if to_create - backing_off - failed_pods.keys() and decision.status.incarnation == 1:
            self._burst.record_start(job.uid, self.now())
        postponed = {index for index, f in failed_pods.items() if isinstance(f.error, Postponed)}
        refused = {index: f for index, f in failed_pods.items() if index not in postponed}
        memory.pod_retries.retain(backing_off | failed_pods.keys())
        _record_pod_failures(memory, refused, now, self._get_max_pod_backoff(job.namespace) if refused else MAX_BACKOFF)
        claim_errors = (f.message for f in failed if isinstance(f.action, CreateClaim) and _is_reportable(f.error))
        memory.claim_create_error = next(claim_errors, None)
        for action in actions:
            if isinstance(action, ExpandClaim) and all(f.action != action for f in failed):
                message = f"claim {action.name} is too small, and is being expanded to {action.size_bytes >> 20}Mi"
                await self.recorder.record_once(job, Event("ClaimExpanding", message), now)
        await self._report_errors(job, children, [f for f in failed if not isinstance(f.action, CreatePod)], now)
        # No watch event may follow for a pod that turned out to be gone already.
        removed_pod = any(isinstance(a, DeletePod) and self.cache.key_of_pod(a.uid) is None for a in actions)
        return bool(postponed) or removed_pod

    async def _prepare_pods(
        self, job: Job, actions: list[Action], memory: JobMemory, now: datetime
    ) -> tuple[list[Action], tuple[FailedAction, ...]]:
        """Write the PodGroup if pods are to be created. Return the actions that can go ahead, and the others."""
        creations = [a for a in actions if isinstance(a, CreatePod)]
        if not creations or memory.owned is None:
            return actions, ()
        others: list[Action] = [a for a in actions if not isinstance(a, CreatePod)]
        if (error := await self._sync_owned(job, memory, now, before_pods=True)) is not None:
            return others, tuple(FailedAction(action, error) for action in creations)
        kind = POD_GROUPS.get(self.gang.scheduler)
        pods = self.cache.pods((job.namespace, job.name), job.uid)
        if kind is not None and memory.owned.has_object(kind) and may_join_pod_group(pods, self.gang.scheduler):
            return [*others, *(replace(action, gang=self.gang) for action in creations)], ()
        return actions, ()

    async def _sync_owned(
        self, job: Job, memory: JobMemory, now: datetime, *, before_pods: bool
    ) -> ClusterError | None:
        """Bring the objects beside the pods up to date, report rejections, and return the first error."""
        if self.owned is None or memory.owned is None:
            return None
        errors = await self.owned.sync(job, memory.owned, now, before_pods=before_pods)
        for error in errors:
            if isinstance(error, Rejected):
                await self.recorder.record_warning(job, "ActionRefused", str(error), now)
        return next(iter(errors), None)

    def _get_max_pod_backoff(self, namespace: str) -> float:
        refused = sum(key[0] == namespace for key, memory in self._memory.items() if memory.pod_retries)
        return max(MAX_BACKOFF, refused / REFUSED_JOBS_PER_SECOND)

    def _start_events(self, job: Job, memory: JobMemory) -> asyncio.Task[None] | None:
        """Start to record the pending events, if there are any."""
        if not memory.pending_events:
            return None
        task = asyncio.create_task(self._record_pending_events(job, memory))
        self._event_tasks.add(task)  # The event loop has only a weak reference to a task.
        task.add_done_callback(self._event_tasks.discard)
        return task

    async def _record_pending_events(self, job: Job, memory: JobMemory) -> None:
        while memory.pending_events:
            pending = memory.pending_events[0]
            memory.pending_events = memory.pending_events[1:]
            await self.recorder.record_transition(job, pending.events, pending.version, pending.at)

    async def _report_errors(
        self, job: Job, children: Children | None, failed: Sequence[FailedAction], now: datetime
    ) -> None:
        """Record a warning for each error that needs a person, and raise `ActionsFailed` if a retry is needed."""
        if children is not None:
            for warning in children.warnings:
                await self.recorder.record_warning(job, "NameConflict", warning, now)
        for failure in failed:
            if isinstance(failure.error, Rejected | SpecError):
                await self.recorder.record_warning(job, "ActionRefused", failure.message, now)
        if failed := [f for f in failed if not _is_retried_by_lookup(f)]:
            delays = [f.error.retry_after for f in failed if isinstance(f.error, ClusterError) and f.error.retry_after]
            raise ActionsFailed("; ".join(f.message for f in failed), retry_after=max(delays, default=None))


def _record_pod_failures(memory: JobMemory, failed: dict[int, FailedAction], now: datetime, max_delay: float) -> None:
    """Back off the pods whose creation failed, and remember the error for the job's conditions."""
    delays = (f.error.retry_after or 0.0 for f in failed.values() if isinstance(f.error, ClusterError))
    memory.pod_retries.record_failures(failed, now, max(delays, default=0.0), max_delay)
    first = next((failed[index] for index in sorted(failed) if _is_reportable(failed[index].error)), None)
    if not memory.pod_retries:
        memory.pod_create_error = memory.pod_refusal = None
    elif first is not None:
        memory.pod_create_error, memory.pod_refusal = first.message, find_pod_refusal(first.error)


def _is_retried_by_lookup(failure: FailedAction) -> bool:
    """Return whether a Service or claim was rejected. `Lookups` requeues the job soon, and a back-off would delay it.

    A group can train without its Service.
    """
    return isinstance(failure.action, CreateService | CreateClaim | ExpandClaim) and isinstance(failure.error, Rejected)


def _is_reportable(error: Exception) -> bool:
    """Return whether an error belongs in a condition: a rejection or a failing webhook, but not a lost connection."""
    is_server_error = isinstance(error, ClusterError) and (error.code or 0) >= HTTPStatus.INTERNAL_SERVER_ERROR
    return isinstance(error, Rejected | SpecError) or is_server_error


def _build_status_update(job: Job, version: str, wire: Raw) -> Raw:
    """Return the body of a PUT to /status. The resourceVersion makes it fail if the job has changed."""
    return {
        "apiVersion": labels.API_VERSION,
        "kind": labels.KIND,
        "metadata": {"name": job.name, "namespace": job.namespace, "uid": job.uid, "resourceVersion": version},
        "status": shorten_status(wire) | {"selector": f"{labels.JOB}={job.name}"},
    }
