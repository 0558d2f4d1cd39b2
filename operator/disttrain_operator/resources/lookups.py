"""Reads and caches the objects that the operator does not watch: a job's Service, its claim and unlabeled pods.

The reconciler gets them by name when their cache entry has expired, and requeues the job for the next expiry.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from disttrain_contract import labels, names
from disttrain_operator.core.model import Claim, Job, Pod
from disttrain_operator.kube.cache import Key
from disttrain_operator.kube.errors import NotFound
from disttrain_operator.kube.kinds import CLAIMS, SERVICES, Api, Kind, Raw
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.claim import is_created_for, read_requested_bytes
from disttrain_operator.manifests.meta import controller_uid
from disttrain_operator.parsing import observe

STABLE_TTL = timedelta(minutes=5)
"""How long a Service and a bound claim are cached. They are rarely deleted."""
PENDING_TTL = timedelta(seconds=5)
"""How long the result is cached while the job is waiting for a missing, pending or terminating object."""
CONFLICT_TTL = timedelta(seconds=30)
"""How long an object that has one of the job's names but belongs to something else is assumed to exist."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Children:
    """A job's Service and claim, the expiry of this result, and warnings about name conflicts."""

    service_exists: bool
    claim: Claim | None
    expires_at: datetime
    warnings: tuple[str, ...] = ()


class Lookups:
    """A cache with expiry. It makes at most two namespaced GET requests per job, and no list or watch."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._children_by_job: dict[Key, tuple[str, Children]] = {}
        self._unlabeled_pods: dict[Key, dict[str, tuple[Pod, datetime]]] = {}

    async def get_children(self, job: Job, now: datetime) -> Children:
        """Return the cached result for this job's UID, or fetch a new one."""
        key = (job.namespace, job.name)
        uid, cached = self._children_by_job.get(key, ("", None))
        if cached is not None and uid == job.uid and now < cached.expires_at:
            return cached
        requested = job.spec.claim
        service, claim = await asyncio.gather(
            self._get(SERVICES, job.namespace, names.service_name(job.name)),
            self._get(CLAIMS, job.namespace, requested.name) if requested is not None else _nothing(),
        )
        children = _build_children(job, service, claim, now)
        self._children_by_job[key] = (job.uid, children)
        return children

    def invalidate(self, job: Job) -> None:
        """Drop the cached result, for example after the claim was created."""
        self._children_by_job.pop((job.namespace, job.name), None)

    def record_service_created(self, job: Job) -> None:
        """Record that the operator has created the Service, which saves a lookup."""
        key = (job.namespace, job.name)
        uid, cached = self._children_by_job.get(key, ("", None))
        if cached is not None and uid == job.uid:
            is_claim_stable = job.spec.claim is None or (cached.claim is not None and cached.claim.phase == "Bound")
            expires_at = cached.expires_at + STABLE_TTL if is_claim_stable else cached.expires_at
            self._children_by_job[key] = (uid, replace(cached, service_exists=True, expires_at=expires_at))

    def record_expansion_refused(self, job: Job) -> None:
        """Keep the claim from being expanded until the cached result expires."""
        key = (job.namespace, job.name)
        uid, cached = self._children_by_job.get(key, ("", None))
        if cached is not None and cached.claim is not None:
            self._children_by_job[key] = (uid, replace(cached, claim=replace(cached.claim, is_expandable=False)))

    def record_claim_retained(self, job: Job) -> None:
        """Keep the removal of the claim's deletion label from being repeated until the cached result expires."""
        key = (job.namespace, job.name)
        uid, cached = self._children_by_job.get(key, ("", None))
        if cached is not None and cached.claim is not None:
            self._children_by_job[key] = (uid, replace(cached, claim=replace(cached.claim, has_deletion_label=False)))

    def add_unlabeled_pod(self, key: Key, pod: Pod, now: datetime) -> None:
        """Remember a pod that has a worker's name but lacks the job label, so that the watch does not show it."""
        self._unlabeled_pods.setdefault(key, {})[pod.name] = (pod, now + CONFLICT_TTL)

    def list_unlabeled_pods(self, key: Key, now: datetime) -> tuple[Pod, ...]:
        """Return the job's unlabeled pods whose entries have not expired."""
        unexpired = {
            name: (pod, expires_at)
            for name, (pod, expires_at) in self._unlabeled_pods.get(key, {}).items()
            if now < expires_at
        }
        if unexpired:
            self._unlabeled_pods[key] = unexpired
        else:
            self._unlabeled_pods.pop(key, None)
        return tuple(pod for pod, _ in unexpired.values())

    def next_expiry(self, key: Key) -> datetime | None:
        """Return when the job's first cache entry expires."""
        expiries = [expires_at for _, expires_at in self._unlabeled_pods.get(key, {}).values()]
        if key in self._children_by_job:
            expiries.append(self._children_by_job[key][1].expires_at)
        return min(expiries, default=None)

    def forget(self, key: Key) -> None:
        """Drop all entries of a job that is deleted, finished or suspended."""
        self._children_by_job.pop(key, None)
        self._unlabeled_pods.pop(key, None)

    async def _get(self, kind: Kind, namespace: str, name: str) -> Raw | None:
        try:
            return await self._api.get(kind, namespace, name)
        except NotFound:
            return None


async def _nothing() -> None:
    return None


def _build_children(job: Job, service: Raw | None, claim: Raw | None, now: datetime) -> Children:
    observed = observe.parse_claim(claim) if claim is not None else None
    is_resizing = False
    if claim is not None and observed is not None and observed.capacity_bytes:
        is_resizing = read_requested_bytes(claim) > observed.capacity_bytes
        observed = replace(observed, is_expandable=is_created_for(job.name, claim) and not is_resizing)
    requested = job.spec.claim
    warnings = []
    is_from_earlier_job = (
        service is not None and controller_uid(service) != job.uid and observe.get_job_label(service) == job.name
    )
    if service is not None and controller_uid(service) != job.uid and not is_from_earlier_job:
        warnings.append(
            f"Service {job.name} exists but does not belong to this job, so the workers' host names do not resolve. "
            "Rename the job or delete the Service"
        )
    if requested is not None and requested.size is not None and claim is not None and not _has_job_label(job, claim):
        warnings.append(f"PersistentVolumeClaim {requested.name} was not created for this job and is used as it is")
    waiting = (
        service is None
        or (is_from_earlier_job and controller_uid(service) is not None)  # Without an owner it stays, and works.
        or (requested is not None and (observed is None or observed.phase != "Bound" or observed.deleting))
    )
    expires_at = now + (PENDING_TTL if waiting else CONFLICT_TTL if warnings or is_resizing else STABLE_TTL)
    return Children(service_exists=service is not None, claim=observed, expires_at=expires_at, warnings=tuple(warnings))


def _has_job_label(job: Job, claim: Raw) -> bool:
    """Check the label. A claim has no owner reference, so that a later job of the same name can reuse it."""
    return raw.strings(raw.obj(claim, "metadata"), "labels").get(labels.JOB) == job.name
