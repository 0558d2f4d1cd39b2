"""One pass over one job: observe, plan, write the status, say it, act. It knows the order and decides nothing.

The order makes a crash at any point harmless: the status is written first and only over the version that was planned from;
what a plan asks for next to it can be asked for again by anybody who sees the same world.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from disttrain_contract import labels
from disttrain_operator.agent_server.hub import AgentStatus
from disttrain_operator.core.actions import CreateClaim, CreatePod, CreateService, DeletePod, Event, Plan
from disttrain_operator.core.admission import OUR_NAME, as_granted
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.finish import is_finished
from disttrain_operator.core.group import member_indices
from disttrain_operator.core.model import AgentView, Job, JobSnapshot, Pod
from disttrain_operator.core.plan import plan
from disttrain_operator.core.timing import earliest
from disttrain_operator.kube import logs, observe_agent
from disttrain_operator.kube.apply import Applier, Postponed, Problem
from disttrain_operator.kube.cache import Cache, Key, SeenJob
from disttrain_operator.kube.errors import ClusterError, Conflict, NotFound, Refused
from disttrain_operator.kube.kinds import JOBS, Api, Raw
from disttrain_operator.kube.lookups import Children, Lookups
from disttrain_operator.kube.metrics import Metrics
from disttrain_operator.kube.pod_timers import Sights
from disttrain_operator.kube.rate_limit import Allowance
from disttrain_operator.kube.recorder import Recorder
from disttrain_operator.manifests import pacing, status
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.workqueue import backoff

AT_ONCE = 0.0
TOLD_SECONDS = 0.5
"""Events are for people: a pass waits no longer for them, and agents wait for the pass."""
_BROKEN = 500


class NotLeading(ClusterError):
    """The lease ran out while a pass was under way: this process may write nothing more."""


class Unfinished(ClusterError):
    """Some actions of a pass were not done: the pass is made again, with back-off."""


@dataclass(frozen=True, slots=True)
class Said:
    """Events of a status write, the version that it made, and when."""

    events: tuple[Event, ...]
    version: str
    at: datetime


@dataclass(slots=True)
class Memory:
    """What is remembered of a job between passes. All of it may be lost."""

    written: datetime | None = None
    pace: pacing.Pace | None = None
    steps_per_second: float = 0.0
    claim_refused: str | None = None
    refused: str | None = None
    """Why the API server would not make a pod when it was last asked."""
    refusals: dict[int, tuple[int, datetime]] = field(default_factory=dict)
    """Worker index of a pod that was not made → how often in a row, and when it is asked for again. All else goes on: a standby that the quota
    forbids makes no recovery late."""
    sights: Sights = field(default_factory=Sights)
    seen_indices: set[int] = field(default_factory=set)
    """Worker indices for which this process has seen a pod."""
    writes: Allowance = field(default_factory=Allowance)
    """Of its status, for what is only seen."""
    unsaid: tuple[Said, ...] = ()
    """What was written, and is to be said by the pass that acts on it: agents wait for that pass."""


@dataclass(slots=True, kw_only=True)
class Reconciler:
    """`reconcile` is the queue's handler."""

    api: Api
    cache: Cache
    lookups: Lookups
    applier: Applier
    recorder: Recorder
    metrics: Metrics
    heard: Callable[[str], AgentStatus]
    """What the stream knows of a pod's agent, by the pod's UID."""
    leading_seconds: Callable[[], float | None]
    """How long agents have been let in."""
    open_seconds: Callable[[], float]
    """How long none of them has had to wait for that."""
    is_leader: Callable[[], bool]
    now: Callable[[], datetime]
    trusted: frozenset[str] = frozenset()
    """Nodes whose marks are ignored."""
    may_drill: bool = False
    """Whether jobs may plan faults for themselves."""
    _memory: dict[Key, Memory] = field(default_factory=dict)
    _telling: set[asyncio.Task[None]] = field(default_factory=set)

    async def reconcile(self, key: Key) -> float | None:
        """Seconds until the job is due again; None: at the next event."""
        seen = self.cache.job(key)
        if seen is None:
            self._memory.pop(key, None)
            self.lookups.forget(key)
            return None
        if seen.job.deleting or seen.job.spec.managed_by not in (None, OUR_NAME):
            return None
        logs.add(incarnation=seen.job.status.incarnation)
        return await self._pass(key, seen)

    async def _pass(self, key: Key, seen: SeenJob) -> float | None:
        now = self.now()
        self._check()
        pods = self.cache.pods(key, seen.job.uid) + self.lookups.strangers(key, now)
        if (wait := self._redial_seconds(seen.job, pods)) is not None:
            return wait
        children, memory = await self._children(key, seen.job, now), self._memory.setdefault(key, Memory())
        memory.seen_indices.update(p.index for p in pods if not p.foreign)
        answer = plan(self._world(seen.job, memory.sights.aged(pods, now), children, memory), now)
        memory.pace = pacing.follow(memory.pace, answer.status, now)
        memory.steps_per_second = pacing.steps_per_second(memory.pace, answer.status, now)
        due = pacing.write_due(seen.job.status, answer.status, memory.written, now)
        if pacing.same_intent(seen.job.status, answer.status):
            if due is not None and due <= now and answer.wake_at != now and not memory.writes.take(now):
                due = now + pacing.PROGRESS_EVERY  # some pod says something else all the time
            self._check()
            self.applier.tell(answer.actions)  # all that it rests on is written: nobody need wait for the rest
        if due is not None and due <= now:
            version, due = await self._write(seen, answer, memory, now), None
            if version is None:
                return AT_ONCE
            memory.unsaid += (Said(answer.events, version, now),)
            if answer.wake_at == now and not answer.actions:
                return AT_ONCE
        self._check()
        wanted = {a.index for a in answer.actions if isinstance(a, CreatePod)}
        memory.refusals = {index: refusal for index, refusal in memory.refusals.items() if index in wanted}
        held = {index for index, (_, again) in memory.refusals.items() if now < again}
        actions = [a for a in answer.actions if not isinstance(a, CreatePod) or a.index not in held]
        telling = self._begin_telling(seen.job, memory)
        granted = as_granted(seen.job, children.claim if children is not None else None)
        problems = await self.applier.apply(granted, actions, now)
        await asyncio.wait({telling}, timeout=TOLD_SECONDS)
        late = {p.action.index for p in problems if isinstance(p.action, CreatePod) and isinstance(p.error, Postponed)}
        _note_refusals(memory, wanted - held - late, problems, now)
        claims = (p for p in problems if isinstance(p.action, CreateClaim) and _is_answer(p.error))
        memory.claim_refused = next((p.sentence for p in claims), None)
        await self._say(seen.job, children, [p for p in problems if not isinstance(p.action, CreatePod)], now)
        gone = any(isinstance(a, DeletePod) and self.cache.key_of_pod(a.uid) is None for a in actions)
        if late or gone:  # of what has gone unseen no event will tell
            return AT_ONCE
        retries = (again for _, again in memory.refusals.values())
        soon = earliest(answer.wake_at, due, self._opened(now), self.lookups.recheck(key), memory.sights.next, *retries)
        return self._again(soon, now)

    def _check(self) -> None:
        if not self.is_leader():
            raise NotLeading("not the leader any more")

    def _redial_seconds(self, job: Job, pods: Sequence[Pod]) -> float | None:
        """Right after this operator began to lead: how long to wait for agents that have not dialled yet."""
        left = observe_agent.REDIAL_SECONDS - (self.leading_seconds() or 0.0)
        if left > 0 and any(observe_agent.is_awaited(job, p) and self.heard(p.uid).report is None for p in pods):
            return left
        return None

    def _opened(self, now: datetime) -> datetime | None:
        """When it will mean something that an agent was never heard. No event will tell."""
        left = observe_agent.REDIAL_SECONDS - self.open_seconds()
        return now + timedelta(seconds=left) if left >= 0 else None

    async def _children(self, key: Key, job: Job, now: datetime) -> Children | None:
        """None: nothing depends on them, for the job has ended or rests."""
        if is_finished(job.status) or job.spec.suspend:
            self.lookups.forget(key)
            return None
        return await self.lookups.children(job, now)

    def _world(self, job: Job, pods: Sequence[Pod], children: Children | None, memory: Memory) -> JobSnapshot:
        return JobSnapshot(
            job=job,
            pods=tuple(replace(p, agent=self._agent(job, p)) for p in pods),
            claim=children.claim if children is not None else None,
            service_exists=children is None or children.service_exists,
            refused=memory.refused,
            claim_refused=memory.claim_refused,
            others=self.cache.node_failures(but=job.uid),
            trusted=self.trusted,
            may_drill=self.may_drill,
            steps_per_second=memory.steps_per_second,
            never_seen=frozenset(member_indices(job)) - memory.seen_indices,
        )

    def _agent(self, job: Job, pod: Pod) -> AgentView | None:
        heard = self.heard(pod.uid)
        return observe_agent.build_agent_view(heard) or observe_agent.never_heard(job, pod, self.open_seconds())

    async def _write(self, seen: SeenJob, answer: Plan, memory: Memory, now: datetime) -> str | None:
        """The version that was made. None: somebody wrote in between, or the job is gone; the cache has the news."""
        job = seen.job
        runs = is_true(answer.status.conditions, ConditionType.RUNNING)
        eta = pacing.eta_seconds(memory.pace, answer.status, now) if runs else None
        body = status_body(job, seen.version, status.to_wire(answer.status, eta_seconds=eta))
        try:
            written = await self.api.replace(JOBS, body, "status")
        except (Conflict, NotFound):
            await self._look_again(job)
            return None
        except Refused as error:  # a policy of the namespace, say: its status will not tell
            await self.recorder.problem(job, "StatusRefused", str(error), now)
            raise
        self.cache.job_seen(written)
        memory.written = now
        logs.add(incarnation=answer.status.incarnation)
        self.metrics.transition(job.status, answer.status)
        return str(written.get("metadata", {}).get("resourceVersion", ""))

    def _begin_telling(self, job: Job, memory: Memory) -> asyncio.Task[None]:
        telling = asyncio.create_task(self._tell_people(job, memory))
        self._telling.add(telling)
        telling.add_done_callback(self._telling.discard)
        return telling

    async def _tell_people(self, job: Job, memory: Memory) -> None:
        while memory.unsaid:
            said, *rest = memory.unsaid
            memory.unsaid = tuple(rest)
            await self.recorder.transition(job, said.events, said.version, said.at)

    async def _look_again(self, job: Job) -> None:
        try:
            self.cache.job_seen(await self.api.get(JOBS, job.namespace, job.name), certain=True)
        except NotFound:
            self.cache.job_gone(job.uid)

    async def _say(self, job: Job, children: Children | None, problems: Sequence[Problem], now: datetime) -> None:
        for note in children.notes if children is not None else ():
            await self.recorder.problem(job, "NameConflict", note, now)
        for problem in problems:
            if isinstance(problem.error, Refused | SpecError):  # a person must act; the rest mends itself
                await self.recorder.problem(job, "ActionRefused", problem.sentence, now)
        if problems := [p for p in problems if not _may_wait(p)]:
            hints = [p.error.retry_after for p in problems if isinstance(p.error, ClusterError) and p.error.retry_after]
            raise Unfinished("; ".join(p.sentence for p in problems), retry_after=max(hints, default=None))

    def _again(self, at: datetime | None, now: datetime) -> float | None:
        return max(0.0, (at - now).total_seconds()) if at is not None else None


def _note_refusals(memory: Memory, asked: set[int], problems: Sequence[Problem], now: datetime) -> None:
    """Pods that were not made: a condition says why, and they are asked for again, ever less often."""
    found, chance = {p.action.index: p for p in problems if isinstance(p.action, CreatePod)}, random.random()
    for index in asked:
        times, _ = memory.refusals.pop(index, (0, now))
        if index in found:
            error = found[index].error
            hint = error.retry_after or 0.0 if isinstance(error, ClusterError) else 0.0
            wait = max(backoff(times + 1, chance), hint)
            memory.refusals[index] = times + 1, now + timedelta(seconds=wait)
    said = next((found[i].sentence for i in sorted(found) if _is_answer(found[i].error)), None)
    memory.refused = (said or memory.refused) if memory.refusals else None


def _may_wait(problem: Problem) -> bool:
    """A claim and the Service are asked for again soon, and a group trains without its Service: no reason to be late for everything else."""
    return isinstance(problem.action, CreateService | CreateClaim) and isinstance(problem.error, Refused)


def _is_answer(error: Exception) -> bool:
    """The API server, or who decides for it (a webhook that is away), said no to the pod. Nobody need hear of a lost connection."""
    return isinstance(error, Refused | SpecError) or (isinstance(error, ClusterError) and (error.code or 0) >= _BROKEN)


def status_body(job: Job, version: str, wire: Raw) -> Raw:
    """All that a write to /status needs: the server keeps the rest. The version makes it fail if anything was written since."""
    return {
        "apiVersion": labels.API_VERSION,
        "kind": labels.KIND,
        "metadata": {"name": job.name, "namespace": job.namespace, "uid": job.uid, "resourceVersion": version},
        "status": wire,
    }
