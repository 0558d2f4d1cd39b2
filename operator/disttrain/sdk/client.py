"""`Client`, the entry point of the SDK: submit, inspect, watch and control jobs.

All calls are synchronous. Jobs are submitted as manifests or API models and returned as `Job` views. Any call may raise
the errors in `disttrain.sdk.errors`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from disttrain.sdk import errors
from disttrain.sdk.cluster import ClusterClient, Submitted
from disttrain.sdk.job import Event, Job
from disttrain.sdk.transport import Transport
from disttrain.sdk.updates import Update
from disttrain_contract.paths import history_file

if TYPE_CHECKING:
    from disttrain.sdk.bucket import Bucket
    from disttrain.sdk.export import Exported
    from disttrain.sdk.inspection import JobStacks
    from disttrain.sdk.run.options import JobOptions
    from disttrain.sdk.volume.checkpoints import CheckpointInfo
    from disttrain.sdk.volume.download import Downloaded
    from disttrain.sdk.volume.files import FileInfo, JobFiles
    from disttrain.sdk.volume.upload import Uploaded
    from disttrain_api import DistTrainJob


@dataclass(frozen=True, slots=True)
class StartedRun:
    """The result of `Client.run`.

    Attributes:
        job: The job, which does not exist after a dry run.
        manifest: The job that was submitted, without the API server's defaults.
    """

    job: Job
    manifest: Mapping[str, Any]


class Client:
    """A client for the DistTrainJobs of one cluster.

    `Client()` connects as kubectl would: with the given kubeconfig, KUBECONFIG, ~/.kube/config or the pod's account.
    Besides the errors that it lists, every method can raise `Unreachable`, `NotAllowed` or `Busy`.

    Args:
        transport: A connection to use instead.
        namespace: Defaults to the namespace of the context.
        kubeconfig: The path of the kubeconfig.
        context: The context to use instead of the current one.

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
        self._cluster = ClusterClient(transport, namespace, kubeconfig=kubeconfig, context=context)

    @property
    def namespace(self) -> str:
        """The namespace in which job names are resolved, unless a call or a manifest specifies another."""
        return self._cluster.namespace

    @property
    def location(self) -> str:
        """The namespace and API server of this client, for use in messages."""
        return self._cluster.location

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

        The workers get only the function's own text and `func_args`, so it must import or define everything else that
        it uses. No other statement of your program runs in the workers.

        Args:
            func: A function that is defined in a file or a notebook cell.
            func_args: Its keyword arguments: None, booleans, numbers, strings, bytes, and lists, tuples and dicts of
                these.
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
            BadInput: If the function uses a name from outside itself, or an argument is invalid. Nothing is created.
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

    def run(
        self, options: JobOptions, *, dry_run: bool = False, on_progress: Callable[[str], None] = lambda text: None
    ) -> StartedRun:
        """Upload local files and create a job that runs them, as `disttrain run --detach` does.

        If the call fails or is interrupted before the job is created, it deletes the claim and the pod that it made.

        Args:
            options: The program, its workers and its files.
            dry_run: Return the validated job without uploading or creating anything.
            on_progress: Called with each message for the user, such as which storage was chosen.

        Returns:
            The job, and the manifest that was submitted.

        Raises:
            BadInput: If an option is invalid, the files exceed the size limit, or the program is not among them.
            Invalid: If the API server rejects the job.
            VolumeError: If the upload fails.
        """
        from disttrain.sdk.run.starter import RunStarter

        return StartedRun(*RunStarter(self._cluster, options, on_progress).start(dry_run=dry_run))

    def update(
        self, name: str, options: JobOptions | None = None, *, on_progress: Callable[[str], None] = lambda text: None
    ) -> Job:
        """Let a job continue from its state with new code, as `disttrain run --update --detach` does.

        A job of `run` gets the local files. Any other job reads its ConfigMap, git revision or volume again.

        Args:
            name: The job's name.
            options: The command, further packages, `hold_seconds`, and the options that select the files. By default,
                the current directory is uploaded and the command stays.
            on_progress: Called with each message for the user.

        Returns:
            The job with its new spec. Its status changes later.

        Raises:
            NotFound: If the job does not exist.
            BadInput: If the job has finished, nothing has changed, or an option would need new pods.
            Invalid: If the job cannot be updated, because it has no volume or has `strategy.privacy`.
            VolumeError: If the upload fails.
        """
        from disttrain.sdk.run.options import JobOptions
        from disttrain.sdk.run.update import update_job

        return update_job(self._cluster, name, options or JobOptions(), on_progress)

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
            fresh: Set `spec.checkpoint.resume: Never`, so that training starts from step 0.

        Returns:
            The job as the API server has accepted it, and whether it was created or changed.

        Raises:
            Invalid: If the API server or the check of the launch line rejects the job. It lists the invalid fields.
            BadInput: If the manifest is not a DistTrainJob.
            Conflict: If another manager owns a field, the job is being deleted, or `fresh` is set for an existing job.
        """
        return self._cluster.submit(job, dry_run=dry_run, force_conflicts=force_conflicts, fresh=fresh)

    def get_job(self, name: str, namespace: str | None = None) -> Job:
        """Return the current state of a job.

        Args:
            name: The job's name.
            namespace: Defaults to the client's namespace.

        Raises:
            NotFound: If the job does not exist.
            BadInput: If the name is empty.
        """
        return self._cluster.get_job(name, namespace)

    def list_jobs(self, *, all_namespaces: bool = False) -> Sequence[Job]:
        """Return the jobs, sorted by namespace and name.

        Args:
            all_namespaces: List the jobs of the whole cluster instead of only the client's namespace.
        """
        return self._cluster.list_jobs(all_namespaces=all_namespaces)

    def wait_for_job_status(
        self, name: str, status: str | Collection[str] = "Complete", timeout: float | None = None
    ) -> Job:
        """Wait until a job has one of the given statuses, and log a warning if its pods cannot start.

        Args:
            name: The job's name.
            status: One or several of Created, Running, Suspended, Complete (or Succeeded) and Failed.
            timeout: The most seconds to wait. By default, there is no limit.

        Returns:
            The job at the time that it reached the status.

        Raises:
            NotFound: If the job does not exist.
            BadInput: If a status is unknown.
            JobFailed: If the job ends in another way or is deleted. The message has the cause and the traceback.
            TimedOut: If `timeout` seconds pass first. The job keeps running.
        """
        from disttrain.sdk.training import StatusWaiter

        job = self._cluster.wait_until(name, until=StatusWaiter(status).is_reached, timeout=timeout)
        if job is None:
            raise errors.JobFailed(f"job {name!r} was deleted")
        return job

    def watch(self, name: str, *, tick: float = 1.0) -> Generator[Update]:
        """Yield the job's state, its changes and its events until it is deleted.

        Args:
            name: The job's name.
            tick: Seconds without an update after which a `Tick` is yielded.

        Raises:
            NotFound: If the job does not exist.
        """
        return self._cluster.watch(name, tick=tick)

    def get_job_events(self, name: str) -> Sequence[Event]:
        """Return a job's events and the warnings about its pods, oldest first.

        Args:
            name: The job's name.

        Raises:
            NotFound: If the job does not exist.
        """
        return self._cluster.list_events(self.get_job(name))

    def get_job_logs(self, name: str, step: str | None = "node-0", follow: bool = False) -> Iterator[str]:
        """Yield the text of a job's log lines. Once its pods are gone, they come from its volume.

        Args:
            name: The job's name.
            step: `node-N` for the ranks of worker N, as in Kubeflow, or None for all ranks and agents.
            follow: Stream lines until the job finishes.

        Raises:
            NotFound: If neither the job nor its files exist.
            BadInput: If `step` has another form.
        """
        from disttrain.sdk.training import parse_step

        job = self._cluster.find_job(name)
        ranks = None if step is None else parse_step(step, job.processes if job is not None else 1)
        return (line.text for line in self._cluster.read_logs(name, ranks=ranks, follow=follow))

    def get_job_metrics(self, name: str, *, claim: str | None = None) -> Mapping[str, Sequence[tuple[int, float]]]:
        """Return the `(step, value)` pairs of each metric, such as `loss`, from the job's volume.

        Steps that a recovery has undone are left out, and a long history is downsampled. For a script that calls
        `train` or `fit` several times, these are the metrics of the latest call.

        Args:
            name: The job's name.
            claim: See `open_files`.

        Raises:
            NotFound: If neither the job nor its files exist.
            VolumeError: If the volume cannot be read.
        """
        from disttrain_contract.history import build_curves

        job = self._cluster.find_job(name)
        with suppress(errors.NoSuchFile), self.open_files(name, claim=claim) as files:
            curves = build_curves(files.read(str(history_file(PurePosixPath("/")))), job.uid if job else None)
            return curves[-1].series if curves else {}
        return {}

    def get_job_stacks(self, name: str, *, seconds: float = 0.0) -> JobStacks:
        """Return the Python stacks of a running job's ranks, with equal ones grouped. Training continues meanwhile.

        Args:
            name: The job's name.
            seconds: If it is above 0, the ranks are sampled for this long, up to 300, and the result is a profile.

        Raises:
            NotFound: If the job does not exist.
            BadInput: If no worker is running, or `seconds` is out of range.
            NotAllowed: Without the permission for `pods/exec`.
        """
        from disttrain.sdk.inspection import read_stacks

        return read_stacks(self._cluster.open_workers(name), seconds)

    def get_runtime(self, name: str, kind: str | None = None, namespace: str | None = None) -> Mapping[str, Any]:
        """Return a runtime as raw JSON.

        Args:
            name: The runtime's name.
            kind: `TrainRuntime` or `ClusterTrainRuntime`. By default, they are tried in this order.
            namespace: Defaults to the client's namespace.

        Raises:
            BadInput: If there is no such runtime.
        """
        return self._cluster.get_runtime(name, kind, namespace)

    def suspend(self, name: str) -> Job:
        """Request that the job's workers save a checkpoint and stop. Returns without waiting.

        Args:
            name: The job's name.

        Returns:
            The job with its new spec. Its status changes later.

        Raises:
            NotFound: If the job does not exist.
        """
        return self._cluster.suspend(name)

    def resume(self, name: str) -> Job:
        """Request that a suspended job continue from its checkpoint. Returns without waiting.

        Args:
            name: The job's name.

        Returns:
            The job with its new spec. Its status changes later.

        Raises:
            NotFound: If the job does not exist.
        """
        return self._cluster.resume(name)

    def delete_job(
        self, name: str, *, wait: bool = False, timeout: float | None = None, with_claim: bool = False
    ) -> Job:
        """Delete a job and its pods. By default, its checkpoints and other files are kept.

        Args:
            name: The job's name.
            wait: Block until the pods are gone.
            timeout: The most seconds to wait. By default, there is no limit.
            with_claim: Also delete the claim with all of its files, if it was created for this job.

        Returns:
            The job as it was before the deletion.

        Raises:
            NotFound: If the job does not exist.
            BadInput: With `with_claim`, if another job or pod uses the claim. Nothing is deleted then.
            TimedOut: If `timeout` seconds pass first. The deletion continues.
        """
        return self._cluster.delete_job(name, wait=wait, timeout=timeout, with_claim=with_claim)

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
        return self._cluster.open_files(name, claim=claim, storage=storage, on_status=on_status)

    def list_files(
        self, name: str, path: str = "", *, recursive: bool = False, claim: str | None = None
    ) -> Sequence[FileInfo]:
        """Return the contents of a job's directory, by default of its working directory and its folder.

        Args:
            name: The job's name.
            path: A directory or a file. `JobFiles` explains the paths.
            recursive: Include the contents of subdirectories.
            claim: See `open_files`.

        Raises:
            NotFound: If neither the job nor its files exist.
            NoSuchFile: If the path does not exist.
            VolumeError: If the volume cannot be read.
        """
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

        Returns:
            The local path, the number of files and their size in bytes.

        Raises:
            NoSuchFile: The path does not exist.
            DigestMismatch: A checkpoint is damaged, or the data was changed on its way.
            VolumeError: The volume cannot be read, or the job keeps changing a file.
            BadInput: `dest` cannot be written.
        """
        with self.open_files(name, claim=claim) as files:
            return files.download(path, dest)

    def upload(self, name: str, source: str | Path, path: str) -> Uploaded:
        """Copy a local file or directory, such as a base model, to a job's volume. Links are followed.

        No file on the volume is replaced before all are complete, and none is deleted. Calling this again sends only
        what is missing or changed. To have the files in place at the start, submit the job with `spec.suspend`.

        Args:
            name: The job's name.
            source: The local file or directory.
            path: The path of the copy. `/base` is `$DISTTRAIN_JOB_DIR/base`, and a relative path starts in the job's
                working directory. With a trailing slash, the copy is put into that directory.

        Raises:
            NotFound: The job does not exist.
            BadInput: `source` cannot be read or changes, the job has no volume, or `path` is not allowed.
            VolumeError: The volume cannot be written.
        """
        from disttrain.sdk.job_upload import upload_to_job

        return upload_to_job(self._cluster, name, source, path)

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

        Returns:
            The files that were written, and warnings about the files that the folder lacks.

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
        """Return a job's committed checkpoints, oldest first, followed by its script's own checkpoints.

        Args:
            name: The job's name.
            verify: Read all files, and compare them with their digests. Damage is reported in `integrity`.
            claim: See `open_files`.

        Raises:
            NotFound: If neither the job nor its files exist.
            VolumeError: If the volume cannot be read.
        """
        with self.open_files(name, claim=claim) as files:
            return files.checkpoints(verify=verify)
