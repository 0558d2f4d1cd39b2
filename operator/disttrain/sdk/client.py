"""`Client`, the entry point of the SDK: submit, inspect, watch and control jobs.

All calls are synchronous. Jobs are submitted as manifests or API models and returned as `Job` views. Any call may raise
the errors in `disttrain.sdk.errors`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from disttrain.sdk import errors, logs, paths, updates
from disttrain.sdk.drill.faults import FaultInjector
from disttrain.sdk.drill.runner import DrillRunner
from disttrain.sdk.drill.state import DrillOptions
from disttrain.sdk.installation import Installation, find_installation, read_operator_heartbeat
from disttrain.sdk.job import Event, Job, Worker
from disttrain.sdk.log_lines import LogLine
from disttrain.sdk.nodes import Node
from disttrain.sdk.transport import APPLY_PATCH, MERGE_PATCH, Request, Transport
from disttrain.sdk.updates import JobDeleted, JobUpdated, Update
from disttrain.sdk.watching import Watch, WatchEvent
from disttrain_contract.env import ResumePolicy
from disttrain_contract.launch_line import find_spec_problem, read_spec_line
from disttrain_contract.paths import history_file

if TYPE_CHECKING:
    from disttrain.api import DistTrainJob
    from disttrain.api.status import DrillResult
    from disttrain.sdk.bucket import Bucket
    from disttrain.sdk.doctor.state import ClusterState
    from disttrain.sdk.export import Exported
    from disttrain.sdk.holders import Wait
    from disttrain.sdk.pending import NodeLister
    from disttrain.sdk.run.options import JobOptions
    from disttrain.sdk.volume.access import Volume
    from disttrain.sdk.volume.checkpoints import CheckpointInfo
    from disttrain.sdk.volume.download import Downloaded
    from disttrain.sdk.volume.files import FileInfo, JobFiles
    from disttrain_contract.usage import WorkerUsage

MANAGER = "disttrain"
"""The SDK's field manager for server-side apply, which is distinct from that of kubectl."""
OWN_CONFLICT = f'conflict with "{MANAGER}"'
"""Identifies a conflict with the SDK's own `suspend` or `resume` patch, which a submitted file may override."""
WRITE_QUERY = {"fieldManager": MANAGER, "fieldValidation": "Strict"}


@dataclass(frozen=True, slots=True)
class Submitted:
    """The result of `Client.submit`."""

    job: Job
    created: bool
    changed: bool
    """Whether the job was created or its spec was modified."""


@dataclass(frozen=True, slots=True)
class StartedRun:
    """The result of `Client.run`.

    Attributes:
        job: The job, which does not exist after a dry run.
        manifest: What was submitted, without the API server's defaults.
    """

    job: Job
    manifest: Mapping[str, Any]


class Client:
    """A client for the DistTrainJobs of one cluster.

    `Client()` connects as kubectl would: with the given kubeconfig, KUBECONFIG, ~/.kube/config or the pod's account.

    Args:
        transport: A connection to use instead.
        namespace: Defaults to the namespace of the context.
        kubeconfig: The path of the kubeconfig.
        context: The context to use instead of the current one.

    Attributes:
        namespace: The namespace in which job names are resolved, unless a call or a manifest specifies another.

    Raises:
        NoCluster: If there is no usable configuration.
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
        self._transport = transport
        self.namespace = namespace or default

    @property
    def location(self) -> str:
        """The namespace and API server of this client, for use in messages."""
        return f"namespace {self.namespace} of {self._transport.host}"

    @classmethod
    def connect(
        cls, *, kubeconfig: str | Path | None = None, context: str | None = None, namespace: str | None = None
    ) -> Client:
        """Return a client. This is the same as calling `Client` with these arguments."""
        return cls(namespace=namespace, kubeconfig=kubeconfig, context=context)

    def submit(
        self,
        job: Mapping[str, Any] | DistTrainJob,
        *,
        dry_run: bool = False,
        force_conflicts: bool = False,
        fresh: bool = False,
    ) -> Submitted:
        """Create a job, or update the job of the same name with server-side apply.

        Args:
            job: The manifest, as a mapping or an API model.
            dry_run: Validate the job on the server without storing it.
            force_conflicts: Take ownership of fields that another field manager has set.
            fresh: Set `spec.checkpoint.resume: Never`, so that training starts from step 0. A script that loads its
                own checkpoints is not affected.

        Raises:
            Invalid: If the API server or the check of the launch line rejects the job. It lists the invalid fields.
            BadInput: If the manifest is not a DistTrainJob.
            Conflict: If another manager owns a field, the job is being deleted, or `fresh` is set for an existing job.
        """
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
            old = self.get(name, namespace)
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
                hint=f"delete it first; its checkpoints are kept: disttrain delete {name} -n {namespace} --wait",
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
        """Return a runtime as raw JSON. Without `kind`, a TrainRuntime takes precedence over a ClusterTrainRuntime.

        Raises:
            BadInput: If there is no such runtime.
        """
        from disttrain.sdk.runtimes import fetch_runtime

        return fetch_runtime(self._transport, namespace or self.namespace, name, kind)

    def find_installation(self, namespace: str | None = None) -> Installation | None:
        """Return the settings of the operator that serves a namespace, or None if they cannot be read."""
        return find_installation(self._transport, namespace or self.namespace)

    def check_pod(self, pod: Mapping[str, Any]) -> str | None:
        """Validate a worker pod in a dry run. Return why it would have to wait, or None if it is accepted.

        Raises:
            Invalid: If the pod can never be created.
        """
        from disttrain.sdk.pod_check import check_pod_on_server

        return check_pod_on_server(self._transport, pod)

    def run(
        self, options: JobOptions, *, dry_run: bool = False, on_progress: Callable[[str], None] = lambda text: None
    ) -> StartedRun:
        """Upload local files and create a job that runs them, as `disttrain run --detach` does.

        If the call fails or is interrupted before the job is created, it deletes the claim and the pod that it made.

        Args:
            options: The program, its workers and its files.
            dry_run: Return the validated job without uploading or creating anything.
            on_progress: Called with each message for the user, such as which storage was chosen.

        Raises:
            BadInput: If an option is invalid, the files exceed the size limit, or the program is not among them.
            Invalid: If the API server rejects the job.
            VolumeError: If the upload fails.
        """
        from disttrain.sdk.run.starter import RunStarter

        return StartedRun(*RunStarter(self, self._transport, options, on_progress).start(dry_run=dry_run))

    def train(
        self,
        func: Callable[..., object],
        *,
        func_args: Mapping[str, Any] | None = None,
        workers: int | None = None,
        packages: Sequence[str] | None = None,
        image: str | None = None,
        gpus: int | None = None,
        cpus: str | float | None = None,
        memory: str | None = None,
        processes_per_worker: int | None = None,
        env: Mapping[str, str] | None = None,
        secrets: Sequence[str] | None = None,
        volumes: Sequence[str] | None = None,
        name: str | None = None,
        directory: str | Path | None = None,
        options: JobOptions | None = None,
        pip_index_urls: Sequence[str] | None = None,
        num_nodes: int | None = None,
        packages_to_install: Sequence[str] | None = None,
        resources_per_node: Mapping[str, str | float] | None = None,
    ) -> str:
        """Create a job in which each rank calls a function, and return its name without waiting.

        The function is sent as source code, with the imports, functions, classes, plain values and modules of your own
        that it uses. No other statement of your program runs in the workers.

        Args:
            func: A function that is defined in a file or a notebook cell.
            func_args: Its keyword arguments.
            workers: The number of worker pods. Defaults to 1.
            packages: Requirements that are installed once for the job, such as `peft>=0.18`.
            image: The workers' image. Defaults to the cluster's default image.
            gpus: NVIDIA GPUs of each worker.
            cpus: CPUs that each worker requests.
            memory: Memory of each worker, such as `16Gi`.
            processes_per_worker: Ranks in each worker. Defaults to one per GPU, or one.
            env: Environment variables. Everyone who can read the job sees their values.
            secrets: Secrets whose keys become variables, as `NAME` or `NAME:KEY,KEY`.
            volumes: Claims to mount, as `CLAIM:PATH` or `CLAIM:PATH:ro`.
            name: The job's name. Defaults to the function's name and a random suffix.
            directory: A directory to upload as the working directory. By default, there is none.
            options: Further options of `disttrain run`, such as the storage. The other arguments override them.
            pip_index_urls: The package index, followed by extra indexes.
            num_nodes: Kubeflow's name for `workers`.
            packages_to_install: Kubeflow's name for `packages`.
            resources_per_node: Kubeflow's form of `cpus`, `memory` and `gpus`, with the keys `cpu`, `memory` and `gpu`.

        Raises:
            BadInput: If the function uses something that cannot be sent, or an argument is invalid. Nothing is created.
            Invalid: If the API server rejects the job.
            VolumeError: If the upload fails.
        """
        from disttrain.sdk import training

        training.check_outside_job(os.environ)
        packages = training.choose_argument("packages", packages, "packages_to_install", packages_to_install)
        settings = {
            "workers": training.choose_argument("workers", workers, "num_nodes", num_nodes),
            "packages": training.to_strings("packages", packages),
            "image": image,
            **training.merge_resources({"cpus": cpus, "memory": memory, "gpus": gpus}, resources_per_node or {}),
            "processes_per_worker": processes_per_worker,
            "env": training.build_variables(env or {}, training.to_strings("pip_index_urls", pip_index_urls)),
            "secrets": training.to_strings("secrets", secrets),
            "volumes": training.to_strings("volumes", volumes),
            "name": name,
        }
        run_options = training.build_options(func, func_args, directory, options, settings)
        return self.run(run_options, on_progress=training.logger.info).job.name

    def wait_for_job_status(
        self, name: str, status: str | Collection[str] = "Complete", timeout: float | None = None
    ) -> Job:
        """Wait until a job has one of the given statuses, and log a warning if its pods cannot start.

        Args:
            name: The job's name.
            status: One or several of Created, Running, Suspended, Complete (or Succeeded) and Failed.
            timeout: The most seconds to wait. By default, there is no limit.

        Raises:
            JobFailed: If the job ends in another way or is deleted. The message has the cause and the traceback.
            TimedOut: If `timeout` seconds pass first. The job keeps running.
        """
        from disttrain.sdk.training import StatusWaiter

        job = self.wait(name, until=StatusWaiter(status, self.nodes).is_reached, timeout=timeout)
        if job is None:
            raise errors.JobFailed(f"job {name!r} was deleted")
        return job

    def get_job(self, name: str) -> Job:
        """Return a job by name. This is Kubeflow's name for `get`."""
        return self.get(name)

    def list_jobs(self) -> Sequence[Job]:
        """Return the jobs in the namespace. This is Kubeflow's name for `list`."""
        return self.list()

    def delete_job(self, name: str) -> None:
        """Delete a job and its pods, but not its files. This is Kubeflow's name for `delete`."""
        self.delete(name)

    def get_job_events(self, name: str) -> Sequence[Event]:
        """Return a job's events and the warnings about its pods, oldest first."""
        return self.events(self.get(name))

    def get_job_logs(self, name: str, step: str | None = "node-0", follow: bool = False) -> Iterator[str]:
        """Yield the text of a job's log lines. Once its pods are gone, they come from its volume.

        Args:
            name: The job's name.
            step: `node-N` for the ranks of worker N, as in Kubeflow, or None for all ranks and agents.
            follow: Stream lines until the job finishes.
        """
        from disttrain.sdk.training import parse_step

        job = self._find(name)
        ranks = None if step is None else parse_step(step, job.processes if job is not None else 1)
        return (line.text for line in self.logs(name, ranks=ranks, follow=follow))

    def get_job_metrics(self, name: str, *, claim: str | None = None) -> Mapping[str, Sequence[tuple[int, float]]]:
        """Return the `(step, value)` pairs of each metric, such as `loss`, from the job's volume.

        Steps that a recovery has undone are left out, and a long history is downsampled. For a script that calls
        `train` or `fit` several times, these are the metrics of the latest call. See `open_files` for `claim`.
        """
        from disttrain_contract.history import build_curves

        job = self._find(name)
        with suppress(errors.NoSuchFile), self.open_files(name, claim=claim) as files:
            curves = build_curves(files.read(str(history_file(PurePosixPath("/")))), job.uid if job else None)
            return curves[-1].series if curves else {}
        return {}

    def read_cluster_state(self) -> ClusterState:
        """Return what `disttrain doctor` checks, as far as the user may read it."""
        from disttrain.sdk.doctor.state import StateReader

        return StateReader(self._transport, self.namespace).read()

    def get(self, name: str, namespace: str | None = None) -> Job:
        """Return a job by name. Raises NotFound if it does not exist."""
        if not name:  # Often an unset shell variable. The API server would return all jobs.
            raise errors.BadInput("the job's name is empty")
        return Job(self._send("GET", paths.job(namespace or self.namespace, name)))

    def list(self, *, all_namespaces: bool = False) -> Sequence[Job]:
        """Return the jobs, sorted by namespace and name."""
        items = self._send("GET", paths.jobs(None if all_namespaces else self.namespace)).get("items") or ()
        return sorted((Job(raw) for raw in items), key=lambda job: (job.namespace, job.name))

    def watch_all(self, *, all_namespaces: bool = False) -> Iterator[WatchEvent]:
        """Yield an event for every existing job, and then for every change, indefinitely."""
        yield from Watch(self._transport, paths.jobs(None if all_namespaces else self.namespace))

    def watch(self, name: str, *, tick: float = 1.0) -> Generator[Update]:
        """Yield the job's state, its changes and its events until it is deleted.

        Args:
            name: The job's name.
            tick: Seconds without an update after which a `Tick` is yielded.
        """
        yield from updates.follow(self._transport, self.get(name), tick)

    def wait(self, name: str, *, until: Callable[[Job], bool], timeout: float | None = None) -> Job | None:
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

        return collect_usage(workers, lambda worker: measure_in_pod(self._transport, job.namespace, worker))

    def events(self, job: Job) -> Sequence[Event]:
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
        return read_operator_heartbeat(self._transport, self.namespace)

    def nodes(self) -> Sequence[Node] | None:
        """Return the cluster's nodes, or None if they cannot be listed, which many users may not do."""
        try:
            return [Node(raw) for raw in self._send("GET", paths.NODES).get("items") or ()]
        except (errors.Refused, errors.Unreachable):
            return None

    def find_wait(self, job: Job, list_nodes: NodeLister | None = None) -> Wait | None:
        """Return the workloads that a job waits for, as far as the caller may list them, or None if there are none.

        `list_nodes` replaces `nodes`, for a caller that has already listed them.
        """
        from disttrain.sdk import holders

        if (cause := job.wait_condition) is None:
            return None
        return holders.find_wait(job, cause.message, self._list_if_allowed, list_nodes or self.nodes)

    def _list_if_allowed(self, api: str, plural: str, namespace: str | None) -> Sequence[Mapping[str, Any]] | None:
        path = f"{api}/namespaces/{namespace}/{plural}" if namespace else f"{api}/{plural}"
        try:
            return list(self._send("GET", path).get("items") or ())
        except (errors.Refused, errors.Unreachable):
            return None

    def claim(self, job: Job) -> Mapping[str, Any] | None:
        """Return the job's checkpoint claim, or None if it uses none or the claim does not exist."""
        name = job.claim_name
        try:
            return self._send("GET", paths.core(job.namespace, "persistentvolumeclaims", name)) if name else None
        except errors.NotFound:
            return None

    def logs(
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
            ranks: If set, only lines of these ranks are returned, without those of the agents.
            follow: Stream lines in order of arrival until the job finishes.
            previous: Read the previous container of each pod. Ignored with `follow`.
            tail: Start with only this many lines from each pod, or on the volume from each rank and agent.
            all_incarnations: Read the copy on the volume, which includes replaced pods and earlier jobs of the same
                name. It cannot be followed.
            claim: See `open_files`. It also selects the copy on the volume.
            storage: See `open_files`. It also selects the stored copy.
            on_status: See `open_files`.
        """
        if storage is None and (job := self._find(name)) is not None:
            # The output of a launcher that starts its own ranks is labeled with the pod's first rank.
            if ranks is not None and job.spec.get("instrumentation") == "None" and read_spec_line(job.spec).launchers:
                ranks = frozenset(rank - rank % job.processes for rank in ranks)
            selection = logs.Selection(ranks=ranks, tail=tail)
            prefers_pods = not all_incarnations and claim is None
            workers = self.workers(job) if prefers_pods and (job.finished or not follow) else None
            if prefers_pods and (workers is None or not logs.is_only_on_volume(job, workers, selection)):
                if follow:
                    yield from logs.LogFollower(self._transport, job, selection).lines()
                else:
                    yield from logs.read(self._transport, job, workers or (), selection, previous=previous)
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
        """Open the files of a job, which may be running, finished or deleted. Use the result as a context manager.

        They are read through a short-lived pod, which takes a few seconds to start. Use this method instead of
        `list_files`, `download` and `checkpoints` to share one pod among several calls.

        Args:
            name: The job's name.
            claim: The claim that has the files. For a deleted job, the default is the claim that was created for it,
                or else the namespace's shared claims are searched.
            storage: The bucket of a deleted job that had no volume.
            on_status: Called with a message for the user if the pod takes long to start.

        Raises:
            NotFound: Neither the job nor its files exist.
            NoSuchFile: The job's claim does not exist or has no volume yet.
            BadInput: The job has neither a claim nor a bucket.
        """
        from disttrain.sdk.volume.files import JobFilesFinder

        return JobFilesFinder(self._transport, self.namespace, on_status).open(name, claim, storage)

    def list_files(
        self, name: str, path: str = "", *, recursive: bool = False, claim: str | None = None
    ) -> Sequence[FileInfo]:
        """List a directory of a job, by default its working directory and its folder. `JobFiles` explains the paths."""
        with self.open_files(name, claim=claim) as files:
            return files.list(path, recursive=recursive)

    def download(self, name: str, path: str, dest: str | Path, *, claim: str | None = None) -> Downloaded:
        """Copy a file or directory of a job to the local disk, and verify its digests.

        No local file is replaced before all files are complete, and none is deleted. Calling this again continues an
        interrupted download.

        Args:
            name: The job's name.
            path: A path relative to the job's working directory, such as `out/model`. `/logs` is in the job's folder
                on the volume, and `@latest` is the newest checkpoint.
            dest: The local path of the copy. With `.` or a trailing slash, the copy is put into that directory.
            claim: See `open_files`.

        Raises:
            NoSuchFile: The path does not exist.
            DigestMismatch: A checkpoint is damaged, or the data was changed on its way.
            VolumeError: The volume cannot be read, or the job keeps changing a file.
            BadInput: `dest` cannot be written.
        """
        with self.open_files(name, claim=claim) as files:
            return files.download(path, dest)

    def export(
        self,
        name: str,
        dest: str | Path,
        *,
        step: int | None = None,
        with_base: bool = False,
        allow_pickle: bool = False,
        claim: str | None = None,
    ) -> Exported:
        """Write a job's model to a folder that `from_pretrained` or `PeftModel.from_pretrained` loads.

        This works for every strategy, does not need torch, and holds one tensor in memory at a time. A model of another
        library is written as one `model.safetensors`.

        Args:
            name: The job's name.
            dest: A directory that is empty or does not exist.
            step: The step of the checkpoint. The default is the newest one.
            with_base: Also write the base model of an adapter, to the subdirectory `base`.
            allow_pickle: Join a Trainer's FSDP or ZeRO shards on this machine if necessary. That needs torch, and
                deepspeed for ZeRO. It unpickles the shards, which can run code, so the job must be trusted.
            claim: See `open_files`.

        Raises:
            NoSuchFile: There is no such checkpoint.
            DigestMismatch: The checkpoint is damaged.
            PickleNotAllowed: The checkpoint needs `allow_pickle`.
            BadInput: `dest` cannot be used, or the checkpoint has no model that can be exported.
        """
        from disttrain.sdk.export import VolumeSource, export_model

        with self.open_files(name, claim=claim) as files:
            return export_model(
                VolumeSource(name, files), dest, step=step, with_base=with_base, allow_pickle=allow_pickle
            )

    def checkpoints(self, name: str, *, verify: bool = False, claim: str | None = None) -> Sequence[CheckpointInfo]:
        """List the checkpoints on a job's volume. With `verify`, compare their files with their digests."""
        with self.open_files(name, claim=claim) as files:
            return files.checkpoints(verify=verify)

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
        return Volume(AccessPod(self._transport, self.namespace, request, on_status)).start()

    def read_pod_log(self, job: Job, worker: Worker, *, tail: int | None = None) -> Iterator[LogLine]:
        """Yield the current log of one of the job's pods, or only its last `tail` lines."""
        yield from logs.read(self._transport, job, [worker], logs.Selection(tail=tail), previous=False)

    def suspend(self, name: str) -> Job:
        """Request that the job's workers save a checkpoint and stop. Returns without waiting."""
        return self._set_suspend(name, suspend=True)

    def resume(self, name: str) -> Job:
        """Request that a suspended job continue from its checkpoint. Returns without waiting."""
        return self._set_suspend(name, suspend=False)

    def delete(self, name: str, *, wait: bool = False, timeout: float | None = None, with_claim: bool = False) -> Job:
        """Delete a job and its pods. With `wait`, block until the pods are gone.

        The checkpoints are kept, unless `with_claim` is set and the claim was created for this job.
        """
        job = self.get(name)
        # With foreground deletion the job is removed last, so waiting for it also waits for its pods.
        query = {"propagationPolicy": "Foreground" if wait else "Background"}
        self._send("DELETE", paths.job(job.namespace, name), query=query)
        if with_claim and job.claim_name and "claimName" not in job.spec["checkpoint"]["volume"]:
            with suppress(errors.NotFound):
                self._send("DELETE", paths.core(job.namespace, "persistentvolumeclaims", job.claim_name))
        if wait:
            with suppress(errors.NotFound):  # It is already gone.
                self.wait(name, until=lambda current: current.uid != job.uid, timeout=timeout)
        return job

    def drill(
        self, name: str, options: DrillOptions, on_progress: Callable[[str], None] = lambda line: None
    ) -> Iterator[DrillResult]:
        """Inject a fault and measure the job's recovery, yielding one result per repetition.

        Args:
            name: The job's name.
            options: The fault, its target and its timing.
            on_progress: Called with each progress message for the user.
        """
        yield from DrillRunner(self, FaultInjector(self._transport), options, on_progress).run(name)

    def _find(self, name: str) -> Job | None:
        try:
            return self.get(name)
        except errors.NotFound:
            return None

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
        response = self._transport.send(Request(method=method, path=path, **request))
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
