"""Executes a plan's actions against the API server and the agents.

Every action is idempotent, because an earlier reconcile may have executed it and then crashed or lost the response. A
failed action does not stop the others. The reconciler gets the failures and decides how to retry them.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import assert_never

from disttrain_contract import labels, names
from disttrain_contract.agent_protocol import Assignment
from disttrain_operator.core.actions import (
    Action,
    Assign,
    CreateClaim,
    CreatePod,
    CreateService,
    DeleteJob,
    DeletePod,
    ExpandClaim,
    LabelRankZero,
    RefreshMounts,
    StopPod,
    UpdateCa,
    describe,
)
from disttrain_operator.core.model import ClaimSpec, Job
from disttrain_operator.core.workers import images
from disttrain_operator.kube.cache import Cache
from disttrain_operator.kube.errors import AlreadyExists, ClusterError, Conflict, NotFound, Rejected
from disttrain_operator.kube.kinds import CLAIMS, JOBS, PODS, SERVICES, Api, Raw
from disttrain_operator.manifests import claim, pod, pod_group, quantity, service, workload
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.meta import controller_uid
from disttrain_operator.manifests.permissions import check_permissions
from disttrain_operator.manifests.pod import AgentEndpoint
from disttrain_operator.parsing.observe_pod import STOP_DEADLINE_SECONDS, parse_pod
from disttrain_operator.resources.lookups import Lookups

MAX_CONCURRENT_REQUESTS = 8
"""The limit per reconcile, half of a namespace's connections, so that a large job does not starve the others."""
MAX_REFUSED_PODS = 8
"""After this many failed pod creations, a reconcile assumes that the remaining ones would fail in the same way."""
POD_CREATION_SECONDS = 2.0
"""After this time a reconcile starts no more pod creations.

With a slow admission webhook, the handling of a failure would otherwise wait for hundreds of them.
"""


class Postponed(Exception):
    """The pod was not created because the reconcile ran out of time. The next one continues."""


@dataclass(frozen=True, slots=True)
class FailedAction:
    """An action and the error that prevented it."""

    action: Action
    error: Exception

    @property
    def message(self) -> str:
        """A description for conditions, events and logs."""
        return f"cannot {describe(self.action)}: {self.error}"


@dataclass(frozen=True, slots=True)
class Applier:
    """Executes actions, and puts the API server's responses into the cache without waiting for the watch."""

    api: Api
    cache: Cache
    lookups: Lookups
    assign: Callable[[str, Assignment], object]
    get_endpoint: Callable[[], AgentEndpoint]
    clock: Callable[[], float] = time.monotonic
    pod_permissions: Mapping[str, Raw] = field(default_factory=dict)

    def send_assignments(self, actions: Iterable[Action]) -> None:
        """Send only the assignments. They need no API request and are deduplicated, so they can go ahead of `apply`."""
        for action in actions:
            if isinstance(action, Assign):
                self.assign(action.pod_uid, action.assignment)

    async def apply(
        self, job: Job, actions: Iterable[Action], now: datetime, refused: Container[int] = ()
    ) -> tuple[FailedAction, ...]:
        """Execute the actions concurrently and return the ones that failed.

        The Service and the claim come first, because the scheduler is slow to retry a pod whose claim was missing.

        Args:
            job: The job to which the actions belong.
            actions: The planned actions.
            now: The current time.
            refused: The worker indices whose pods could not be created before. Only if the first of them succeeds are
                the others tried, so that a job that waits for quota costs one request per attempt.
        """
        first: list[Action] = []
        assignments: list[Action] = []
        retries: list[Action] = []
        rest: list[Action] = []
        for action in actions:
            if isinstance(action, CreateService | CreateClaim):
                first.append(action)
            elif isinstance(action, CreatePod) and action.index in refused:
                retries.append(action)
            else:
                (assignments if isinstance(action, Assign) else rest).append(action)
        failed = await self._execute_batch(job, first, now)
        self.send_assignments(assignments)
        failed += await self._execute_batch(job, rest + retries[:1], now)
        error = next((f.error for f in failed if f.action in retries[:1]), None)
        if error is not None:
            return (*failed, *(FailedAction(action, error) for action in retries[1:]))
        return (*failed, *await self._execute_batch(job, retries[1:], now))

    async def _execute_batch(self, job: Job, actions: Sequence[Action], now: datetime) -> list[FailedAction]:
        remaining = enumerate(actions)
        deadline = self.clock() + POD_CREATION_SECONDS
        errors: dict[int, Exception] = {}
        refusals: list[Exception] = []

        async def work() -> None:
            for position, action in remaining:
                is_creation = isinstance(action, CreatePod)
                if is_creation and len(refusals) >= MAX_REFUSED_PODS:
                    errors[position] = refusals[-1]
                elif is_creation and self.clock() > deadline:
                    errors[position] = Postponed("postponed to the next reconcile")
                else:
                    try:
                        await self._execute(job, action, now)
                    except (ClusterError, SpecError) as error:
                        errors[position] = error
                        refusals.extend([error] if is_creation else [])

        await asyncio.gather(*(work() for _ in actions[:MAX_CONCURRENT_REQUESTS]))
        return [FailedAction(actions[position], errors[position]) for position in sorted(errors)]

    async def _execute(self, job: Job, action: Action, now: datetime) -> None:  # noqa: C901 - one case for each action
        match action:
            case CreateService():
                await self._create_service(job)
            case CreateClaim(request):
                await self._create_claim(job, request)
            case ExpandClaim(name, size):
                await self._expand_claim(job, name, size)
            case CreatePod():
                await self._create_pod(job, action, now)
            case DeletePod(name, uid, force):
                await self._delete_pod(job, name, uid, force)
            case StopPod(name, uid):
                await self._stop_pod(job, name, uid)
            case UpdateCa(name, uid):
                await self._annotate_pod(job, name, uid, {labels.OPERATOR_CA: self.get_endpoint().ca})
            case RefreshMounts(name, uid, revision):
                await self._annotate_pod(job, name, uid, {labels.REVISION: str(revision)})
            case LabelRankZero():
                await self._label_rank_zero(job, action)
            case Assign(pod_uid, assignment):
                self.assign(pod_uid, assignment)
            case DeleteJob():
                await self._delete_job(job)
            case _:
                assert_never(action)

    async def _create_service(self, job: Job) -> None:
        try:
            await self.api.create(SERVICES, service.build_service(job))
        except AlreadyExists:  # The next lookup checks its owner.
            self.lookups.invalidate(job)
        else:
            self.lookups.record_service_created(job)

    async def _create_claim(self, job: Job, request: ClaimSpec) -> None:
        with suppress(AlreadyExists):
            await self.api.create(CLAIMS, claim.build_claim(job, request))
        self.lookups.invalidate(job)

    async def _expand_claim(self, job: Job, name: str, size: int) -> None:
        current = await self.api.get(CLAIMS, job.namespace, name)
        if claim.is_created_for(job.name, current) and claim.read_requested_bytes(current) < size:
            resources = {**current["spec"]["resources"], "requests": {"storage": quantity.format_mebibytes(size)}}
            try:
                await self.api.replace(CLAIMS, {**current, "spec": {**current["spec"], "resources": resources}})
            except Rejected:
                self.lookups.record_expansion_refused(job)
                raise
        self.lookups.invalidate(job)

    async def _create_pod(self, job: Job, request: CreatePod, now: datetime) -> None:
        index = request.index
        if index == names.UPLOAD_INDEX:  # It runs alone.
            request = replace(request, gang=None)
        try:
            body = pod.build_pod(job, index, request.incarnation, self.get_endpoint(), request.avoid)
            if (digest := images.get_pinned_digest(job)) is not None:
                body = pod.pin_image(body, digest)
            body = workload.place_pod(body, request.placement) if request.placement is not None else body
            body = pod.exclude_nodes(body, request.excluded) if request.excluded else body
            body = pod.prefer_node(body, request.preferred) if request.preferred else body
            if request.gang is not None:
                body = pod_group.add_to_group(body, job, request.gang)
            if request.barred and not body["spec"].get("nodeName"):  # The kubelet would reject a pinned pod.
                body = pod.exclude_nodes(body, request.barred, labels.BARRED_NODES)
            check_permissions(body, self.pod_permissions)
            created = await self._create_with_default_requests(job, body)
        except AlreadyExists:
            created = await self.api.get(PODS, job.namespace, names.pod_name(job.name, index))
        if self.cache.update_pod(created) != (job.namespace, job.name):
            self._record_unlabeled_pod(job, index, created, now)

    async def _create_with_default_requests(self, job: Job, body: Raw) -> Raw:
        """Create a pod that is not BestEffort, unless that would keep it from being admitted.

        Kueue never admits a request for a resource that the ClusterQueue does not cover, so queued jobs get none.
        """
        if job.spec.queue is None and (sized := pod.add_default_requests(body)) is not None:
            try:
                return await self.api.create(PODS, sized)
            except Rejected as error:
                if not re.search(r"cpu|memory|resources|limits|requests|denied", str(error), re.IGNORECASE):
                    raise
        return await self.api.create(PODS, body)

    def _record_unlabeled_pod(self, job: Job, index: int, obj: Raw, now: datetime) -> None:
        """Remember a pod that has a worker's name but lacks the job label, because the watch does not show it."""
        unlabeled = replace(parse_pod(obj), index=index, foreign=controller_uid(obj) != job.uid)
        self.lookups.add_unlabeled_pod((job.namespace, job.name), unlabeled, now)

    async def _delete_pod(self, job: Job, name: str, uid: str, force: bool) -> None:
        try:
            terminating = await self.api.delete(PODS, job.namespace, name, uid, grace=0 if force else None)
        except NotFound, Conflict:  # The pod is gone, and its name may have been reused.
            terminating = None
        if terminating is None or (force and not terminating.get("metadata", {}).get("finalizers")):
            self.cache.delete_pod(uid)
        else:
            self.cache.update_pod(terminating)

    async def _stop_pod(self, job: Job, name: str, uid: str) -> None:
        try:
            current = await self.api.get(PODS, job.namespace, name)
            if current["metadata"]["uid"] == uid:
                spec = current["spec"] | {"activeDeadlineSeconds": STOP_DEADLINE_SECONDS}
                self.cache.update_pod(await self.api.replace(PODS, current | {"spec": spec}))
        except NotFound, Rejected:  # Releasing the pod's GPUs matters more than keeping its logs.
            await self._delete_pod(job, name, uid, force=False)

    async def _annotate_pod(self, job: Job, name: str, uid: str, annotations: dict[str, str]) -> None:
        with suppress(NotFound):
            current = await self.api.get(PODS, job.namespace, name)
            if current["metadata"]["uid"] == uid:
                current["metadata"].setdefault("annotations", {}).update(annotations)
                self.cache.update_pod(await self.api.replace(PODS, current))

    async def _label_rank_zero(self, job: Job, action: LabelRankZero) -> None:
        with suppress(NotFound):
            current = await self.api.get(PODS, job.namespace, action.name)
            metadata = current["metadata"]
            if metadata["uid"] == action.uid:
                pod_labels = pod.set_rank_zero_label(metadata.get("labels", {}), is_rank_zero=action.is_rank_zero)
                changed = current | {"metadata": metadata | {"labels": pod_labels}}
                self.cache.update_pod(await self.api.replace(PODS, changed))

    async def _delete_job(self, job: Job) -> None:
        try:
            await self.api.delete(JOBS, job.namespace, job.name, job.uid)
        except NotFound, Conflict:
            self.cache.delete_job(job.uid)
