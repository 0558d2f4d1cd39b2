"""`ClusterClient`, which makes the requests of the public `Client`, the CLI and the dashboard."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from disttrain.sdk import errors, logs, paths, updates
from disttrain.sdk.installation import Installation, find_installation, read_operator_heartbeat
from disttrain.sdk.job import Event, Job, Worker, format_delete_options
from disttrain.sdk.log_lines import LogLine
from disttrain.sdk.nodes import Node
from disttrain.sdk.transport import APPLY_PATCH, MERGE_PATCH, Request, Transport
from disttrain.sdk.updates import JobDeleted, JobUpdated, Update
from disttrain.sdk.watching import Watch, WatchEvent
from disttrain_contract import labels
from disttrain_contract.env import ResumePolicy
from disttrain_contract.launch_line import find_spec_problem, read_spec_line

if TYPE_CHECKING:
    from disttrain.sdk.bucket import Bucket
    from disttrain.sdk.inspection import WorkerAccess
    from disttrain.sdk.volume.access import Volume
    from disttrain.sdk.volume.files import JobFiles
    from disttrain_api import DistTrainJob
    from disttrain_contract.usage import WorkerUsage

MANAGER = "disttrain"
"""The SDK's field manager for server-side apply, which is distinct from kubectl's."""
OWN_CONFLICT = f'conflict with "{MANAGER}"'
"""Identifies a conflict with the SDK's own `suspend` or `resume` patch, which a submitted file may override."""
WRITE_QUERY = {"fieldManager": MANAGER, "fieldValidation": "Strict"}


@dataclass(frozen=True, slots=True)
class Submitted:
    """The result of `Client.submit`.

    Attributes:
        job: The job, with the API server's defaults.
        created: Whether no job of this name existed.
        changed: Whether the job was created or its spec was modified.
    """

    job: Job
    created: bool
    changed: bool


class ClusterClient:
    """Reads and changes the jobs of one cluster, and the objects around them. It is not part of the public API.

    It takes the arguments of `Client`.
    """

    def __init__(
        self,
        transport: Transport | None = None,
        namespace: str | None = None,
        *,
        kubeconfig: str | Path | None = None,
        context: str | None = None,
    ) -> None:
        default = "default"
        if transport is None:
            from disttrain.sdk.connection import connect

            transport, default = connect(kubeconfig, context)
        self.transport = transport
        self.namespace = namespace or default

    @property
    def location(self) -> str:
        """The namespace and API server of this client, for use in messages."""
        return f"namespace {self.namespace} of {self.transport.host}"

    def submit(
        self,
        job: Mapping[str, Any] | DistTrainJob,
        *,
        dry_run: bool = False,
        force_conflicts: bool = False,
        fresh: bool = False,
    ) -> Submitted:
        """See `Client.submit`."""
        manifest = self._prepare_manifest(job)
        if fresh:
            manifest = _make_fresh(manifest)
        _check_launch_line(manifest)
        namespace = manifest["metadata"]["namespace"]
        name = manifest["metadata"].get("name")
        if not name:
            return self._create(manifest, {"dryRun": "All"} if dry_run else {})
        # A dry-run create reports all unknown fields, whereas apply fails on the first one with a server error.
        try:
            validated = self._create(manifest, {"dryRun": "All"})
            if dry_run:
                return validated
            old = None
        except errors.Conflict:
            old = self.get_job(name, namespace)
        if old is not None and old.deleting:
            raise errors.Conflict(
                f"job {name!r} is being deleted; submit it again when it is gone",
                status=409,
                hint=f"disttrain wait {name} -n {namespace} --for=delete",
            )
        if old is not None and fresh:
            raise errors.Conflict(
                f"job {name!r} already exists, and only a new job can start fresh",
                status=409,
                hint=f"delete it first; its checkpoints are kept: disttrain delete {name} -n {namespace} "
                f"{format_delete_options(old)}",
            )
        if (
            old is not None
            and (old.spec.get("checkpoint") or {}).get("resume") == ResumePolicy.NEVER
            and _omits_resume(manifest)
        ):
            # Apply would otherwise try to remove the immutable field that `fresh` set.
            manifest = _make_fresh(manifest)
        query = WRITE_QUERY | ({"force": "true"} if force_conflicts else {}) | ({"dryRun": "All"} if dry_run else {})
        new = self._apply(namespace, name, manifest, query)
        changed = old is None or old.raw["metadata"].get("generation") != new.raw["metadata"].get("generation")
        return Submitted(new, created=old is None, changed=changed)

    def get_runtime(self, name: str, kind: str | None = None, namespace: str | None = None) -> Mapping[str, Any]:
        """See `Client.get_runtime`."""
        from disttrain.sdk.runtimes import fetch_runtime

        return fetch_runtime(self.transport, namespace or self.namespace, name, kind)

    def find_installation(self, namespace: str | None = None) -> Installation | None:
        """Return the settings of the operator that serves a namespace, or None if they cannot be read."""
        return find_installation(self.transport, namespace or self.namespace)

    def check_pod(self, pod: Mapping[str, Any]) -> str | None:
        """Validate a worker pod in a dry run. Return why it would have to wait, or None if it is accepted.

        Raises:
            Invalid: If the pod can never be created.
        """
        from disttrain.sdk.pod_check import check_pod_on_server

        return check_pod_on_server(self.transport, pod)

    def check_queue(self, name: str, namespace: str) -> str | None:
        """Return why a job would wait forever in a LocalQueue, or None if the queue exists or may not be listed."""
        try:
            body = self.transport.send(Request(method="GET", path=paths.local_queues(namespace))).body
        except errors.NotFound:
            return "the cluster does not serve Kueue's API. Install Kueue, or submit the job without a queue"
        except errors.NotAllowed:
            return None
        if any(queue["metadata"]["name"] == name for queue in body.get("items") or ()):
            return None
        return f"namespace {namespace} has no LocalQueue {name}. See kubectl get localqueues"

    def get_job(self, name: str, namespace: str | None = None) -> Job:
        """See `Client.get_job`."""
        if not name:  # Often an unset shell variable. The API server would return all jobs.
            raise errors.BadInput("the job's name is empty")
        return Job(self._send("GET", paths.job(namespace or self.namespace, name)))

    def list_jobs(self, *, all_namespaces: bool = False) -> Sequence[Job]:
        """See `Client.list_jobs`."""
        items = self._send("GET", paths.jobs(None if all_namespaces else self.namespace)).get("items") or ()
        return sorted((Job(raw) for raw in items), key=lambda job: (job.namespace, job.name))

    def watch_all(self, *, all_namespaces: bool = False) -> Iterator[WatchEvent]:
        """Yield an event for every existing job, and then for every change, indefinitely."""
        yield from Watch(self.transport, paths.jobs(None if all_namespaces else self.namespace))

    def watch(self, name: str, *, tick: float = 1.0) -> Generator[Update]:
        """See `Client.watch`."""
        yield from updates.follow(self.transport, self.get_job(name), tick)

    def wait_until(self, name: str, *, until: Callable[[Job], bool], timeout: float | None = None) -> Job | None:
        """Wait until the job satisfies `until`.

        Returns:
            The job, or None if it was deleted.

        Raises:
            TimedOut: If `timeout` seconds pass first.
        """
        deadline = time.monotonic() + timeout if timeout is not None else None
        state = "unknown"
        with closing(self.watch(name, tick=0.5)) as stream:
            for update in stream:
                if isinstance(update, JobDeleted):
                    return None
                if isinstance(update, JobUpdated):
                    state = update.job.state
                    if until(update.job):
                        return update.job
                if deadline is not None and time.monotonic() > deadline:
                    raise errors.TimedOut(
                        f"job {name!r} is still {state} after {timeout:.0f} s; the job was not stopped"
                    )
        return None

    def workers(self, job: Job) -> Sequence[Worker]:
        """Return the job's pods, sorted by worker index."""
        items = self._send("GET", paths.core(job.namespace, "pods"), query=paths.of_job(job.name)).get("items") or ()
        return sorted((Worker(raw) for raw in items), key=lambda worker: worker.index)

    def measure_usage(self, job: Job, workers: Sequence[Worker]) -> Mapping[str, WorkerUsage]:
        """Measure the CPU, memory and GPU use of running workers for half a second.

        Returns:
            The use by pod name. A pod is left out if it does not answer, or without the permission for `pods/exec`.
        """
        from disttrain.sdk.usage import collect_usage, measure_in_pod

        return collect_usage(workers, lambda worker: measure_in_pod(self.transport, job.namespace, worker))

    def open_workers(self, name: str) -> WorkerAccess:
        """Return the access to the stacks and the debuggers of a job's ranks."""
        from disttrain.sdk.inspection import PodAccess

        job = self.get_job(name)
        return PodAccess(self.transport, job.namespace, lambda: self.workers(job))

    def list_events(self, job: Job) -> Sequence[Event]:
        """Return the job's events and the warnings about its pods, oldest first."""
        path = paths.core(job.namespace, "events")
        raws = [
            raw
            for query in (paths.about(job.uid), paths.POD_WARNINGS)
            for raw in self._send("GET", path, query=query).get("items") or ()
        ]
        items = (Event(raw) for raw in raws)
        return sorted((e for e in items if updates.is_event_of_job(e, job)), key=lambda e: str(e.time))

    def read_operator_heartbeat(self) -> datetime | None:
        """Return when the operator was last active, or None if that is unknown. No status changes while it is down."""
        return read_operator_heartbeat(self.transport, self.namespace)

    def nodes(self) -> Sequence[Node] | None:
        """Return the cluster's nodes, or None if they cannot be listed, which many users may not do."""
        try:
            return [Node(raw) for raw in self._send("GET", paths.NODES).get("items") or ()]
        except errors.Refused, errors.Unreachable:
            return None

    def claim(self, job: Job) -> Mapping[str, Any] | None:
        """Return the job's checkpoint claim, or None if it uses none or the claim does not exist."""
        name = job.claim_name
        try:
            return self._send("GET", paths.core(job.namespace, "persistentvolumeclaims", name)) if name else None
        except errors.NotFound:
            return None

    def read_logs(
        self,
        name: str,
        *,
        ranks: frozenset[int] | None = None,
        follow: bool = False,
        previous: bool = False,
        tail: int | None = None,
        all_incarnations: bool = False,
        claim: str | None = None,
        storage: Bucket | None = None,
        on_status: Callable[[str], None] = lambda line: None,
    ) -> Generator[LogLine]:
        """Yield the log lines of all pods of a job, merged by timestamp.

        Once the pods or the job are gone, the lines come from the copy on the job's volume.

        Args:
            name: The job's name.
            ranks: If set, only lines of these ranks are returned, without the lines of the agents.
            follow: Stream lines in order of arrival until the job finishes.
            previous: Read the previous container of each pod. Ignored with `follow`.
            tail: Start with only this many lines from each pod, or on the volume from each rank and agent.
            all_incarnations: Read the copy on the volume, which includes replaced pods and earlier jobs of the same
                name. It cannot be followed.
            claim: See `Client.open_files`. It also selects the copy on the volume.
            storage: See `Client.open_files`. It also selects the stored copy.
            on_status: See `Client.open_files`.
        """
        if storage is None and (job := self.find_job(name)) is not None:
            # The output of a launcher that starts its own ranks is labeled with the pod's first rank.
            if ranks is not None and job.spec.get("instrumentation") == "None" and read_spec_line(job.spec).launchers:
                ranks = frozenset(rank - rank % job.processes for rank in ranks)
            selection = logs.Selection(ranks=ranks, tail=tail)
            prefers_pods = not all_incarnations and claim is None
            workers = self.workers(job) if prefers_pods and (job.finished or not follow) else None
            if prefers_pods and (workers is None or not logs.is_only_on_volume(job, workers, selection)):
                if follow:
                    yield from logs.LogFollower(self.transport, job, selection).lines()
                else:
                    yield from logs.read(self.transport, job, workers or (), selection, previous=previous)
                return
        with (
            suppress(errors.NoSuchFile),
            self.open_files(name, claim=claim, storage=storage, on_status=on_status) as files,
        ):
            yield from files.logs(ranks=ranks, tail=tail, earlier_jobs=all_incarnations)

    def open_files(
        self,
        name: str,
        *,
        claim: str | None = None,
        storage: Bucket | None = None,
        on_status: Callable[[str], None] = lambda line: None,
    ) -> JobFiles:
        """See `Client.open_files`."""
        from disttrain.sdk.volume.files import JobFilesFinder

        return JobFilesFinder(self.transport, self.namespace, on_status).open(name, claim, storage)

    def open_volume(
        self,
        claim: str,
        spec: Mapping[str, Any] | None = None,
        *,
        writable: bool = False,
        on_status: Callable[[str], None] = lambda line: None,
    ) -> Volume:
        """Create a pod that mounts a claim, without waiting for it. Use the result as a context manager.

        Args:
            claim: The name of an existing claim.
            spec: The spec of the job that will use the claim. The pod gets its user and can run on its nodes.
            writable: Whether files will be uploaded.
            on_status: Called with a message for the user if the pod takes long to start. The message contains the
                reason of the claim's latest warning, such as `ProvisioningFailed`. An exception ends the wait.
        """
        from disttrain.sdk.volume.access import Volume
        from disttrain.sdk.volume.manifest import AccessRequest
        from disttrain.sdk.volume.pod import AccessPod

        request = AccessRequest(claim=claim, spec=spec or {}, writable=writable)
        return Volume(AccessPod(self.transport, self.namespace, request, on_status)).start()

    def read_pod_log(self, job: Job, worker: Worker, *, tail: int | None = None) -> Iterator[LogLine]:
        """Yield the current log of one of the job's pods, or only its last `tail` lines."""
        yield from logs.read(self.transport, job, [worker], logs.Selection(tail=tail), previous=False)

    def suspend(self, name: str) -> Job:
        """See `Client.suspend`."""
        return self._set_suspend(name, suspend=True)

    def resume(self, name: str) -> Job:
        """See `Client.resume`."""
        return self._set_suspend(name, suspend=False)

    def delete_job(
        self, name: str, *, wait: bool = False, timeout: float | None = None, with_claim: bool = False
    ) -> Job:
        """See `Client.delete_job`."""
        job = self.get_job(name)
        with_claim = with_claim and self._check_claim_deletion(job)
        # With foreground deletion the job is removed last, so waiting for it also waits for its pods.
        query = {"propagationPolicy": "Foreground" if wait else "Background"}
        self._send("DELETE", paths.job(job.namespace, name), query=query)
        if with_claim:
            with suppress(errors.NotFound):
                self._send("DELETE", paths.core(job.namespace, "persistentvolumeclaims", job.claim_name))
        if wait:
            with suppress(errors.NotFound):  # It is already gone.
                self.wait_until(name, until=lambda current: current.uid != job.uid, timeout=timeout)
        return job

    def keep_claim(self, job: Job) -> None:
        """Override a job's `whenDeleted: Delete`, before the job is replaced by one that continues on its claim."""
        if job.deletes_claim:
            body = {"metadata": {"annotations": {labels.KEEP_CLAIM: "true"}}}
            self._send("PATCH", paths.job(job.namespace, job.name), body=body, content_type=MERGE_PATCH)

    def _check_claim_deletion(self, job: Job) -> bool:
        """Return whether the job has a claim that was created for it. Raises BadInput if something else uses that."""
        from disttrain_operator.manifests.claim import is_created_for, is_other_user

        if not job.claim_name or "claimName" in job.spec["checkpoint"]["volume"]:
            return False
        try:
            claim = self._send("GET", paths.core(job.namespace, "persistentvolumeclaims", job.claim_name))
        except errors.NotFound:
            return False
        if not is_created_for(job.name, claim):
            return False
        for noun, path in (("job", paths.jobs(job.namespace)), ("pod", paths.core(job.namespace, "pods"))):
            for obj in self._send("GET", path)["items"]:
                if is_other_user(obj, job.claim_name, job.uid):
                    raise errors.BadInput(
                        f"{noun} {obj['metadata']['name']} also uses claim {job.claim_name}, so nothing was deleted",
                        hint=f"delete that {noun} first, or delete job {job.name} without its claim",
                    )
        return True

    def find_job(self, name: str) -> Job | None:
        """Return a job, or None if it does not exist."""
        try:
            return self.get_job(name)
        except errors.NotFound:
            return None

    def patch_job(self, job: Job, spec: Mapping[str, Any], *, dry_run: bool = False) -> Job:
        """Merge fields into a job's spec. The API server refuses that for a later job of the same name."""
        query = {**WRITE_QUERY, **({"dryRun": "All"} if dry_run else {})}
        body = {"metadata": {"uid": job.uid}, "spec": spec}
        path = paths.job(job.namespace, job.name)
        return Job(self._send("PATCH", path, query=query, body=body, content_type=MERGE_PATCH))

    def _set_suspend(self, name: str, *, suspend: bool) -> Job:
        path = paths.job(self.namespace, name)
        body = {"spec": {"suspend": suspend}}
        return Job(self._send("PATCH", path, query=WRITE_QUERY, body=body, content_type=MERGE_PATCH))

    def _create(self, manifest: Mapping[str, Any], query: Mapping[str, str]) -> Submitted:
        path = paths.jobs(manifest["metadata"]["namespace"])
        return Submitted(
            Job(self._send("POST", path, query={**WRITE_QUERY, **query}, body=manifest)), created=True, changed=True
        )

    def _apply(self, namespace: str, name: str, manifest: Mapping[str, Any], query: Mapping[str, str]) -> Job:
        try:
            return Job(
                self._send("PATCH", paths.job(namespace, name), query=query, body=manifest, content_type=APPLY_PATCH)
            )
        except errors.Conflict as conflict:
            if (
                "force" not in query
                and conflict.fields
                and all(OWN_CONFLICT in error.message for error in conflict.fields)
            ):
                return self._apply(namespace, name, manifest, {**query, "force": "true"})
            owners = "; ".join(f"{error.field}: {error.message}" for error in conflict.fields)
            raise errors.Conflict(
                f"another field manager owns fields that the file sets: {owners or conflict}",
                status=409,
                fields=conflict.fields,
                hint="remove these fields from the file, or take ownership with --force-conflicts",
            ) from conflict

    def _prepare_manifest(self, job: Mapping[str, Any] | DistTrainJob) -> dict[str, Any]:
        from disttrain.sdk.manifest import prepare

        return prepare(job, self.namespace)

    def _send(self, method: str, path: str, **request: Any) -> dict[str, Any]:
        response = self.transport.send(Request(method=method, path=path, **request))
        return dict(response.body) if isinstance(response.body, Mapping) else {}


def _omits_resume(manifest: Mapping[str, Any]) -> bool:
    spec = manifest.get("spec") or {}
    return not (spec.get("checkpoint") or {}).get("resume")


def _check_launch_line(manifest: Mapping[str, Any]) -> None:
    """Raise `Invalid` for a command that the operator would refuse. The API server cannot read shell code."""
    spec = manifest.get("spec")
    if isinstance(spec, Mapping) and (problem := find_spec_problem(spec)):
        fields = (errors.FieldError("spec.command", problem),)
        raise errors.Invalid("the job would not be admitted", status=422, fields=fields)


def _make_fresh(manifest: dict[str, Any]) -> dict[str, Any]:
    """Return a manifest that starts from step 0, as `--fresh` asks, by setting `spec.checkpoint.resume` to Never.

    A manifest without `spec.checkpoint` is returned unchanged, because it has nothing to resume from.
    """
    spec = manifest.get("spec")
    if not isinstance(spec, Mapping):
        return manifest  # The API server will report the error.
    if not isinstance(checkpoint := spec.get("checkpoint"), Mapping):
        return manifest
    return manifest | {"spec": {**spec, "checkpoint": {**checkpoint, "resume": ResumePolicy.NEVER.value}}}
