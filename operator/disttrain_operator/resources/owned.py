"""Maintains the simple objects that a job owns beside its pods, such as its PodDisruptionBudget.

Each such object has the job's name, and its spec is a pure function of the job, so the planner is not involved. The
objects are not watched. `OwnedObjects` remembers a digest of each, writes when the digest changes, and reads the object
again from time to time to notice a deletion.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from disttrain_contract import labels
from disttrain_operator.core.model import Job
from disttrain_operator.kube.discovery import Discovery
from disttrain_operator.kube.errors import AlreadyExists, ClusterError, Conflict, NotFound, Rejected
from disttrain_operator.kube.kinds import Api, Kind, Raw
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import Manifest, build_owner_reference, child_labels, controller_uid
from disttrain_operator.parsing import observe

SPEC_DIGEST = f"{labels.GROUP}/spec-digest"
"""The annotation that identifies the spec as the operator wrote it, before defaults and admission changed it."""
RECHECK_INTERVAL = timedelta(minutes=5)
RETRY_INTERVAL = timedelta(seconds=2)
TERMINATING_INTERVAL = timedelta(seconds=5)
REJECTED_RETRY_INTERVAL = timedelta(seconds=30)


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnedKind:
    """A kind of which a job owns at most one object.

    Attributes:
        kind: Where the API server serves it.
        name: The `kind` field of its manifest.
        build_spec: Returns the object's spec, or None if the job should not have the object now. An update keeps the
            top-level fields that the result omits, because the server may have set them. Use None to remove one.
        precedes_pods: Whether the object is created just before the first pod, which waits for it. Otherwise it is
            written after the pods.
        is_optional: Whether jobs do without the object if the cluster does not serve its API.
    """

    kind: Kind
    name: str
    build_spec: Callable[[Job], Manifest | None]
    precedes_pods: bool = False
    is_optional: bool = False


@dataclass(frozen=True, slots=True)
class OwnedState:
    """The result of the last attempt to bring one object up to date."""

    digest: str | None
    """The digest of the desired spec, or None if the object should not exist."""
    check_at: datetime | None = None
    error: ClusterError | None = None


@dataclass(slots=True)
class OwnedRecord:
    """This process's record of the objects of one job."""

    job_uid: str
    states: dict[Kind, OwnedState] = field(default_factory=dict)

    def has_object(self, kind: Kind) -> bool:
        """Return whether the job's object of this kind exists and is up to date."""
        state = self.states.get(kind)
        return state is not None and state.digest is not None and state.error is None

    @property
    def next_check(self) -> datetime | None:
        """When an object must be read or written again."""
        return min((state.check_at for state in self.states.values() if state.check_at is not None), default=None)


_ABSENT = OwnedState(None)


class OwnedObjects:
    """Creates, updates and deletes the objects of the given kinds."""

    def __init__(self, api: Api, discovery: Discovery, kinds: Sequence[OwnedKind]) -> None:
        self._api = api
        self._discovery = discovery
        self._kinds = kinds

    def start_record(self, job: Job) -> OwnedRecord:
        """Return the record for a job that this process sees for the first time. A new job needs no reads."""
        is_new = job.status.incarnation == 0
        return OwnedRecord(job.uid, {owned.kind: _ABSENT for owned in self._kinds} if is_new else {})

    async def sync(self, job: Job, record: OwnedRecord, now: datetime, *, before_pods: bool) -> list[ClusterError]:
        """Bring the objects up to date: only the objects that precede the pods, or all.

        Returns:
            An error for each object that is not up to date. It is retried at `record.next_check`.
        """
        errors = []
        for owned in self._kinds:
            is_unneeded = owned.precedes_pods and record.states.get(owned.kind) is _ABSENT
            if owned.precedes_pods if before_pods else not is_unneeded:
                state = record.states[owned.kind] = await self._sync_object(job, owned, record, now)
                errors += [state.error] if state.error is not None else []
        return errors

    async def _sync_object(self, job: Job, owned: OwnedKind, record: OwnedRecord, now: datetime) -> OwnedState:
        spec = owned.build_spec(job)
        known = record.states.get(owned.kind)
        digest = _compute_digest(spec) if spec is not None else None
        if known is not None and known.digest == digest and (known.check_at is None or now < known.check_at):
            return known
        try:
            if owned.is_optional and not await self._discovery.is_served(owned.kind, now):
                return _ABSENT
            if spec is None:
                await self._delete(job, owned)
                return _ABSENT
            stored = await self._write(job, owned, build_owned_object(job, owned, spec), is_absent=known is _ABSENT)
        except ClusterError as error:
            is_rejected = isinstance(error, Rejected | NotFound)
            message = f"cannot {'delete' if spec is None else 'write'} {owned.name} {job.name}: {error}"
            if isinstance(error, NotFound):
                message += f". Check that the cluster serves {owned.kind.root.partition('/')[2]}"
            failure = (Rejected if is_rejected else ClusterError)(message, code=error.code)
            return OwnedState(digest, now + (REJECTED_RETRY_INTERVAL if is_rejected else RETRY_INTERVAL), failure)
        # A PodGroup that was deleted remains, and works, for as long as pods refer to it.
        is_terminating = "deletionTimestamp" in stored["metadata"]
        return OwnedState(digest, now + (TERMINATING_INTERVAL if is_terminating else RECHECK_INTERVAL))

    async def _write(self, job: Job, owned: OwnedKind, desired: Manifest, *, is_absent: bool) -> Raw:
        """Create or update the object, and return it as stored."""
        if is_absent:
            with suppress(AlreadyExists):
                return await self._api.create(owned.kind, desired)
        current = await self._get(job, owned)
        if current is None:
            return await self._api.create(owned.kind, desired)
        if controller_uid(current) == job.uid:
            return await self._update(owned, current, desired)
        if observe.get_job_label(current) != job.name:
            raise Rejected("it exists but does not belong to this job. Delete it or rename the job")
        await self._delete_object(owned, current)  # It belongs to an earlier job of this name.
        return await self._api.create(owned.kind, desired)

    async def _update(self, owned: OwnedKind, current: Raw, desired: Manifest) -> Raw:
        annotations = raw.strings(current["metadata"], "annotations")
        if annotations.get(SPEC_DIGEST) == desired["metadata"]["annotations"][SPEC_DIGEST]:
            return current
        metadata = current["metadata"] | {"annotations": annotations | desired["metadata"]["annotations"]}
        spec = {**raw.obj(current, "spec"), **desired["spec"]}
        try:
            return await self._api.replace(owned.kind, current | {"metadata": metadata, "spec": spec})
        except Rejected as error:
            if "immutable" not in str(error):
                raise
        await self._delete_object(owned, current)  # For example, the priority was edited during a short suspension.
        return await self._api.create(owned.kind, desired)

    async def _delete(self, job: Job, owned: OwnedKind) -> None:
        current = await self._get(job, owned)
        if current is not None and controller_uid(current) == job.uid:
            await self._delete_object(owned, current)

    async def _delete_object(self, owned: OwnedKind, obj: Raw) -> None:
        metadata = obj["metadata"]
        if "deletionTimestamp" not in metadata:
            with suppress(NotFound, Conflict):
                await self._api.delete(owned.kind, metadata["namespace"], metadata["name"], metadata["uid"])

    async def _get(self, job: Job, owned: OwnedKind) -> Raw | None:
        try:
            return await self._api.get(owned.kind, job.namespace, job.name)
        except NotFound:
            return None


def build_owned_object(job: Job, owned: OwnedKind, spec: Manifest) -> Manifest:
    """Return the complete manifest of an object with this spec."""
    return {
        "apiVersion": owned.kind.root.partition("/")[2],
        "kind": owned.name,
        "metadata": {
            "name": job.name,
            "namespace": job.namespace,
            "labels": child_labels(job),
            "annotations": {SPEC_DIGEST: _compute_digest(spec)},
            "ownerReferences": [build_owner_reference(job)],
        },
        "spec": spec,
    }


def _compute_digest(spec: Manifest) -> str:
    return hashlib.sha256(json.dumps(spec, sort_keys=True).encode()).hexdigest()[:16]
