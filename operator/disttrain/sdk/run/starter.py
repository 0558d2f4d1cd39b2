"""Starts a run on a cluster. `Client.run` calls it, for `disttrain run` and `Client.train` alike.

Everything that can be checked is checked before anything is created. The claim and the upload come next and the job
comes last, so that a job never waits for this machine and an interrupted upload leaves no job.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any

from disttrain.sdk import errors
from disttrain.sdk.bucket import get_bucket
from disttrain.sdk.cluster import ClusterClient
from disttrain.sdk.helper_pods import add_job_labels
from disttrain.sdk.installation import Installation, find_installation
from disttrain.sdk.job import Job
from disttrain.sdk.pod_check import build_endpoint
from disttrain.sdk.run import storage
from disttrain.sdk.run.admission import fit_to_namespace
from disttrain.sdk.run.archive import Archive, pack_files
from disttrain.sdk.run.draft import (
    IMAGE_VARIABLE,
    Draft,
    apply_default_bucket,
    draft_job,
    generate_name,
    list_changes,
    set_digest,
    set_name,
    set_volume,
)
from disttrain.sdk.run.files import FileSelection
from disttrain.sdk.run.options import JobOptions, Manifest, apply_options, parse_secret
from disttrain.sdk.run.pending import PendingUpload
from disttrain.sdk.run.secret_keys import list_secret_keys
from disttrain.sdk.run.storage import Claims, StorageChoice
from disttrain.sdk.runtimes import check_runtime
from disttrain.sdk.volume.access import Volume
from disttrain.sdk.volume.manifest import build_bucket_request, count_required_workers
from disttrain.sdk.volume.pod import AccessPod
from disttrain_contract import names, paths
from disttrain_contract.failures import FailureClass
from disttrain_contract.sizes import format_size
from disttrain_operator.core.scheduling import ONE_NODE_FIXES, describe_node_shortage
from disttrain_operator.manifests import quantity
from disttrain_operator.manifests.runtime import apply_runtime, parse_ref
from disttrain_operator.manifests.template import fill_short_fields, parse_template, sum_requests

Raw = Mapping[str, Any]

REPORT_SECONDS = 5.0
"""The interval between progress messages of a long upload."""
REPLACE_SECONDS = 300.0
"""How long the job that is resumed may take to disappear."""


class RunStarter:
    """Starts one run.

    Args:
        client: The client, whose namespace is the run's namespace.
        options: The run.
        report: Receives each message for the user.
    """

    def __init__(self, client: ClusterClient, options: JobOptions, report: Callable[[str], None]) -> None:
        self._client = client
        self._transport = client.transport
        self._options = options
        self._report = report
        self._claims = Claims(client.transport, client.namespace)
        self._runtime: Raw | None = None

    def start(self, *, dry_run: bool = False) -> tuple[Job, Manifest]:
        """Upload the files and submit the job, unless `dry_run` is set. Return the job and its manifest."""
        requested = self._options
        failed = self._find_failed_run()
        if failed is not None:  # The new job takes over its name and folder, but none of its options.
            self._options = replace(self._options, resume_job=failed.name)
        options = self._options
        previous = failed or self._find_previous()
        draft = draft_job(requested, self._client.namespace, None if failed else previous, self._report)
        job = self._add_cluster_settings(self._read_runtime(self._add_default_bucket(draft)), may_create=not dry_run)
        prefix = job["metadata"]["name"]
        # The API server would take the name of a job that is resumed for an update of its immutable fields.
        sample = set_name(job, self._check_name() or generate_name(prefix))
        self._client.submit(sample, dry_run=True)
        endpoint = build_endpoint(self._installation)
        job = set_name(fit_to_namespace(self._transport, sample, endpoint, self._apply_runtime, self._report), prefix)
        self._check_volumes(self._apply_runtime(job["spec"]))
        if previous is not None:
            _check_same_bucket(previous, job)
        if get_bucket(job["spec"]):
            job = set_name(job, options.resume_job or options.name or generate_name(prefix))
            return self._start_in_bucket(job, draft.files, failed, previous, dry_run=dry_run)
        key = (self._client.location, Path.cwd(), prefix, options.name, job["spec"]["checkpoint"]["volume"])
        with PendingUpload(repr(key)) as pending, tempfile.TemporaryDirectory(prefix="disttrain-") as directory:
            abandoned = None if dry_run or options.resume_job else pending.take_abandoned(self._has_only_claim)
            job = set_name(job, abandoned or options.resume_job or options.name or generate_name(prefix))
            claim = self._find_claim(job, previous, has_files=draft.files is not None, is_own=bool(abandoned or failed))
            choice = self._choose_storage(job, claim)
            job = set_volume(job, choice.volume)
            self._check_node_size(job, choice if claim is None else StorageChoice(storage.describe_claim(claim)))
            upload = SourceUpload(draft.files, Path(directory, "source.tar.gz"), self._report)
            job = self._compare_runs(job, upload, failed, previous)
            if dry_run:
                self._report_storage(job, claim, choice)
                return Job(upload.add_digest(job)), upload.add_digest(job)
            has_new_claim = claim is None or abandoned is not None
            with self._remove_claim_on_failure(job["metadata"]["name"], pending) if has_new_claim else nullcontext():
                job = self._upload(job, claim, choice, upload, is_folder_expected=previous is None)
            return self._submit(job, previous, pending, has_new_claim=has_new_claim), job

    def _start_in_bucket(
        self, job: Manifest, files: FileSelection | None, failed: Job | None, previous: Job | None, *, dry_run: bool
    ) -> tuple[Job, Manifest]:
        """Start a job that has only a bucket. Its credentials are tried even if there is nothing to upload."""
        name = job["metadata"]["name"]
        namespace = self._client.namespace
        spec = add_job_labels(self._apply_runtime(job["spec"]), job["metadata"])
        request = replace(build_bucket_request(get_bucket(spec), namespace, name, spec), writable=True)
        with tempfile.TemporaryDirectory(prefix="disttrain-") as directory:
            upload = SourceUpload(files, Path(directory, "source.tar.gz"), self._report)
            job = self._compare_runs(job, upload, failed, previous)
            self._report(f"the job's files go to {request.url}")
            if dry_run:
                return Job(upload.add_digest(job)), upload.add_digest(job)
            with Volume(AccessPod(self._transport, namespace, request, self._report)).start() as volume:
                job = upload.add_digest(job)  # The pod starts in the meantime.
                volume.describe("")
                if self._options.resume_job is None:
                    _check_folder_is_unused(volume, name)
                elif previous is None:
                    _check_folder(volume, name)
                upload.send(volume, name)
        return self._submit(job, previous, None, has_new_claim=False), job

    def _compare_runs(self, job: Manifest, upload: SourceUpload, failed: Job | None, previous: Job | None) -> Manifest:
        """Compare the job with the one that it replaces, and return it with its resume policy."""
        if failed is not None:
            return self._choose_resume_policy(failed, upload.add_digest(job))
        if previous is not None:
            self._check_unchanged(previous, upload.add_digest(job), is_repeated=upload.files is None)
        return job

    @cached_property
    def _installation(self) -> Installation | None:
        return find_installation(self._transport, self._client.namespace)

    def _find_failed_run(self) -> Job | None:
        """Return the failed run that has the chosen name, so that its command can be repeated after a fix."""
        name = None if self._options.resume_job else self._options.name
        job = self._client.find_job(name) if name else None
        return job if job is not None and job.failed and "archive" in (job.spec.get("source") or {}) else None

    def _choose_resume_policy(self, failed: Job, job: Manifest) -> Manifest:
        """Start from step 0 if the run differs from the failed one, unless the user has chosen a policy."""
        changes = list_changes(failed.spec, self._apply_runtime(job["spec"]))
        if not changes or job["spec"]["checkpoint"].keys() & {"resume", "resumeFromStep"}:
            return job
        self._report(
            f"this run differs from the failed job {failed.name} in {' and '.join(changes)}, so it starts from step 0; "
            f"what that job saved moves to {failed.name}/{paths.PREVIOUS_RUNS}"
        )
        return apply_options(job, JobOptions(resume="Never"))

    def _find_previous(self) -> Job | None:
        """Return the job to resume, or None if there is none or it has been deleted."""
        options = self._options
        if options.resume_job is None:
            return None
        job = self._client.find_job(options.resume_job)
        where = f"{options.resume_job} -n {self._client.namespace}"
        if job is None and not (options.command or options.entrypoint or options.filename):
            raise errors.BadInput(
                f"there is no job {options.resume_job!r} in {self._client.location}, so its command is unknown",
                hint="if it was deleted, repeat its options and its command, and add --resume",
            )
        if job is not None and not (job.finished or job.deleting or job.state == "Suspended"):
            raise errors.BadInput(
                f"job {job.name} is still {job.state}",
                hint=f"to watch it: disttrain follow {where}; to stop it: disttrain suspend {where} --wait",
            )
        return job

    def _check_name(self) -> str | None:
        """Return the name that the user chose, after checking that no job has it."""
        name = None if self._options.resume_job else self._options.name
        if name is not None and self._client.find_job(name) is not None:
            raise errors.BadInput(f"job {name!r} already exists", hint=_describe_name_choices(name))
        return name

    def _add_default_bucket(self, draft: Draft) -> Manifest:
        """Return the job with the cluster's default bucket, unless it has chosen its storage or resumes on a claim."""
        if not draft.has_default_storage or self._installation is None or not self._installation.default_storage_url:
            return draft.job
        if (resumed := self._options.resume_job) and self._claims.find(names.claim_name(resumed)) is not None:
            return draft.job
        return apply_default_bucket(draft.job, self._installation)

    def _read_runtime(self, job: Manifest) -> Manifest:
        """Read the job's runtime, and return the job with that runtime's kind."""
        if (ref := parse_ref(job["spec"])) is None:
            return job
        self._runtime = self._client.get_runtime(ref.name, None if self._options.runtime else ref.kind)
        return job | {"spec": job["spec"] | {"runtimeRef": job["spec"]["runtimeRef"] | {"kind": self._runtime["kind"]}}}

    def _apply_runtime(self, spec: Raw) -> Raw:
        """Return the spec as the operator will see it. Raises BadInput if the runtime does not allow it."""
        return spec if self._runtime is None else apply_runtime(spec, check_runtime(self._runtime, spec))

    def _add_cluster_settings(self, job: Manifest, *, may_create: bool) -> Manifest:
        """Add the cluster's default image and the keys of the Secrets."""
        if "image" not in fill_short_fields(self._apply_runtime(job["spec"])):
            image = os.environ.get(IMAGE_VARIABLE) or (self._installation and self._installation.default_image)
            if not image:
                raise errors.BadInput(
                    "the run has no image, and the cluster has no default image or no operator",
                    hint=f"pass --image, set {IMAGE_VARIABLE}, or ask an administrator to set the chart value "
                    "defaultImage; disttrain doctor checks the operator",
                )
            job = job | {"spec": {"image": image} | job["spec"]}
        spec = add_job_labels(self._apply_runtime(job["spec"]), job["metadata"])
        complete = []
        for name, keys in map(parse_secret, self._options.secrets):
            installation = self._installation if may_create and not keys else None
            keys = keys or list_secret_keys(self._transport, self._client.namespace, name, installation, spec)
            complete.append(f"{name}:{','.join(keys)}")
        # --env is applied again, because it overrides a Secret and may refer to its keys.
        return apply_options(job, JobOptions(secrets=tuple(complete), env=self._options.env))

    def _check_volumes(self, spec: Raw) -> None:
        """Refuse a claim that does not exist, for which the workers would wait forever."""
        for volume in fill_short_fields(spec).get("volumes") or ():
            if not (name := (volume.get("persistentVolumeClaim") or {}).get("claimName")):
                continue
            modes = self._get_claim(name)["spec"].get("accessModes") or ()
            if storage.count_pods(spec) > 1 and not any(mode.endswith("Many") for mode in modes):
                self._report(f"claim {name} is {', '.join(modes)}, so workers on different nodes cannot all mount it")

    def _get_claim(self, name: str) -> Raw:
        if (claim := self._claims.find(name)) is None:
            raise errors.BadInput(
                f"there is no PersistentVolumeClaim {name!r} in {self._client.location}",
                hint=f"kubectl get pvc -n {self._client.namespace} lists the claims",
            )
        return claim

    def _has_only_claim(self, job: str) -> bool:
        claim = self._claims.find(names.claim_name(job))
        return claim is not None and "deletionTimestamp" not in claim["metadata"] and self._client.find_job(job) is None

    def _find_claim(self, job: Manifest, previous: Job | None, *, has_files: bool, is_own: bool) -> Raw | None:
        """Return the job's claim, or None if it has to be created."""
        name = job["metadata"]["name"]
        claim_name = _get_claim_name(job)
        if previous is not None and (old := self._client.claim(previous)) and old["metadata"]["name"] != claim_name:
            raise errors.BadInput(
                f"job {name} has its files on claim {old['metadata']['name']}, but this run would use {claim_name}",
                hint="keep the job's claim, or remove --resume",
            )
        if "claimName" in job["spec"]["checkpoint"]["volume"]:
            return self._get_claim(claim_name)
        claim = self._claims.find(claim_name)
        is_resumed = self._options.resume_job is not None
        if claim is not None and not (is_resumed or is_own):
            raise errors.BadInput(
                f"claim {claim_name} has the files of an earlier job named {name}",
                hint=_describe_name_choices(name),
            )
        if claim is None and is_resumed and not (is_own or (has_files and job["spec"]["checkpoint"].get("remote"))):
            raise errors.BadInput(
                f"there is nothing to resume, because {self._client.location} has no claim {claim_name}",
                hint="check the name; if the job used an existing claim, name it with --claim",
            )
        return claim

    def _choose_storage(self, job: Manifest, claim: Raw | None) -> StorageChoice:
        requested = job["spec"]["checkpoint"]["volume"]
        if "claimName" in requested:
            return StorageChoice(requested)
        if claim is not None:
            # An earlier attempt may have ended while it waited for the provisioner's answer.
            is_open = not (self._options.resume_job or "accessModes" in requested or claim["spec"].get("volumeName"))
            volume = storage.describe_claim(claim)
            return StorageChoice(volume, is_guess=is_open and storage.SHARED in volume["accessModes"])
        if self._installation is not None and self._installation.default_storage_class:
            requested = {"storageClassName": self._installation.default_storage_class} | requested
        return storage.choose_storage(requested, storage.count_pods(job["spec"]), self._claims.list_classes())

    def _check_node_size(self, job: Manifest, choice: StorageChoice) -> None:
        """Refuse a job whose claim keeps it on one node if it fits on none. Only warn if a node may be added."""
        spec = fill_short_fields(self._apply_runtime(job["spec"]))
        workers = count_required_workers(spec)
        if workers == 1 or storage.SHARED in choice.volume["accessModes"]:
            return
        nodes = (node for node in self._client.nodes() or () if node.has_labels(spec.get("nodeSelector") or {}))
        sizes = (quantity.parse_amounts(node.allocatable) for node in nodes)
        if (shortage := describe_node_shortage(workers, sum_requests(parse_template(spec)), sizes)) is None:
            return
        if not storage.may_add_nodes(self._transport):
            note = choice.note.removesuffix(storage.BUCKET_ADVICE)  # The hint has the same advice.
            raise errors.BadInput(shortage + (f" ({note})" if note else ""), hint=ONE_NODE_FIXES)
        self._report(f"{shortage}. Unless an autoscaler adds a larger node, {ONE_NODE_FIXES}")

    def _check_unchanged(self, previous: Job, job: Manifest, *, is_repeated: bool) -> None:
        """Refuse a changed run while the earlier job, which the new one replaces, is still there."""
        failure = previous.condition("Failed")
        # Such a job has not touched the volume, so its spec says nothing about the run that is there.
        is_comparable = failure is None or failure.reason != FailureClass.RUN_CHANGED
        is_comparable &= "runtimeRef" not in previous.spec or previous.status.runtime is not None
        changes = list_changes(previous.spec, self._apply_runtime(job["spec"])) if is_comparable else []
        if changes and job["spec"]["checkpoint"].get("resume") not in ("Always", "Never"):
            raise errors.BadInput(
                f"this run differs from job {previous.name} in {' and '.join(changes)}",
                hint="add --checkpoint-resume Always to continue from its checkpoints anyway, or remove --resume to "
                f"start a new run; `disttrain run --resume {previous.name}` alone repeats it unchanged",
            )
        if is_repeated:
            self._report(f"using the files that job {previous.name} had; give the command to upload the current ones")

    def _report_storage(self, job: Manifest, claim: Raw | None, choice: StorageChoice) -> None:
        volume = choice.volume if claim is None else storage.describe_claim(claim)
        note = f"if the cluster has no {storage.SHARED} storage, it stays on one node" if choice.is_guess else ""
        self._report(storage.describe_storage(_get_claim_name(job), volume, job["spec"], note or choice.note))

    def _upload(
        self, job: Manifest, claim: Raw | None, choice: StorageChoice, upload: SourceUpload, *, is_folder_expected: bool
    ) -> Manifest:
        """Create the claim if needed, upload the files, and return the job with its storage and digest."""
        name = job["metadata"]["name"]
        claim_name = _get_claim_name(job)
        must_find_folder = is_folder_expected and claim is not None and self._options.resume_job is not None
        if claim is None:
            claim = self._create_claim(name, job["spec"]["checkpoint"]["volume"])
        if upload.files is None and not choice.is_guess and not must_find_folder:
            self._report_storage(job, claim, choice)
            return job
        spec = add_job_labels(self._apply_runtime(job["spec"]), job["metadata"])  # The pod resembles the workers.
        with self._client.open_volume(claim_name, spec, writable=True, on_status=self._report) as volume:
            job = upload.add_digest(job)  # The pod starts in the meantime.
            refusal = self._claims.wait_for_refusal(claim_name) if choice.is_guess else None
            if refusal is None:
                self._report_storage(job, claim, replace(choice, is_guess=False))
                if must_find_folder:
                    _check_folder(volume, name)
                elif self._options.name and self._options.resume_job is None and "claimName" in choice.volume:
                    _check_folder_is_unused(volume, name)
                upload.send(volume, name)
                return job
        self._claims.delete(claim_name, wait=True)
        note = storage.describe_refusal(refusal)
        choice = StorageChoice({**choice.volume, "accessModes": [storage.ONE_NODE]}, note=note)
        self._check_node_size(job, choice)
        return self._upload(set_volume(job, choice.volume), None, choice, upload, is_folder_expected=False)

    def _create_claim(self, job: str, volume: Raw) -> Raw:
        claim = self._claims.create(storage.build_claim(job, volume))
        if not claim["spec"].get("storageClassName"):
            raise errors.BadInput(
                "the cluster has no default StorageClass for the job's claim",
                hint="pass --storage-class, or use an existing claim with --claim",
            )
        return claim

    @contextmanager
    def _remove_claim_on_failure(self, job: str, pending: PendingUpload) -> Iterator[None]:
        if self._options.resume_job is None:
            pending.remember(job)
        try:
            yield
        except errors.Conflict:  # Another run has just created a claim of this name.
            pending.forget()
            raise
        except BaseException:
            self._remove_claim(job, pending)
            raise

    def _remove_claim(self, job: str, pending: PendingUpload) -> None:
        name = names.claim_name(job)
        try:
            self._claims.delete(name)
        except errors.DisttrainError:
            self._report(f"no job was created; claim {name} remains, and repeating the command reuses it")
        else:
            pending.forget()
            self._report("no job was created, and nothing was left in the cluster")

    def _submit(
        self, job: Manifest, previous: Job | None, pending: PendingUpload | None, *, has_new_claim: bool
    ) -> Job:
        name = job["metadata"]["name"]
        if previous is not None and (current := self._find_previous()) is not None:
            self._report(f"replacing job {current.name} ({current.state}); its files are kept")
            self._client.keep_claim(current)
            self._client.delete_job(name, wait=True, timeout=REPLACE_SECONDS)
        if pending is not None:
            pending.forget()  # From here on, the claim may have results, and no other run may take it for abandoned.
        try:
            return self._client.submit(job).job
        except BaseException as error:
            if not isinstance(error, errors.Invalid | errors.NotAllowed):
                self._report(f"job {name} may have been created: disttrain get {name} -n {self._client.namespace}")
            elif pending is not None and has_new_claim:
                if self._options.resume_job is None:
                    pending.remember(name)
                self._remove_claim(name, pending)
            raise


class SourceUpload:
    """The archive of a run, which is packed when it is first needed. Without files, its methods do nothing."""

    def __init__(self, files: FileSelection | None, path: Path, report: Callable[[str], None]) -> None:
        self.files = files
        self._path = path
        self._report = report
        self._reported = 0.0

    @cached_property
    def _archive(self) -> Archive | None:
        return None if self.files is None else pack_files(self.files, self._path)

    def add_digest(self, job: Manifest) -> Manifest:
        return job if self._archive is None else set_digest(job, self._archive.sha256)

    def send(self, volume: Volume, job: str) -> None:
        if self.files is None or self._archive is None:
            return
        digest = self._archive.sha256
        count = len(self.files.files)
        files = f"{count} file{'' if count == 1 else 's'} ({format_size(self.files.size)})"
        self._report(f"uploading {files} as source {digest[:12]}")
        self._reported = time.monotonic()
        target = paths.source_archive(PurePosixPath(job), digest)
        volume.upload(
            self._archive.path, str(target), sha256=digest, parts=self._archive.parts, on_progress=self._report_progress
        )

    def _report_progress(self, done: int, total: int) -> None:
        if done < total and time.monotonic() - self._reported > REPORT_SECONDS:
            self._reported = time.monotonic()
            self._report(f"uploaded {format_size(done)} of {format_size(total)}")


def _describe_name_choices(job: str) -> str:
    return (
        f"choose another name, or replace --name with --resume {job} to continue that run; add --checkpoint-resume "
        "Never to start it again with edited code"
    )


def _get_claim_name(job: Manifest) -> str:
    return str(job["spec"]["checkpoint"]["volume"].get("claimName") or names.claim_name(job["metadata"]["name"]))


def _check_same_bucket(previous: Job, job: Manifest) -> None:
    """Refuse to replace a job with one that would not find its files."""
    old = get_bucket(previous.spec)
    new = get_bucket(job["spec"])
    if old != new:
        raise errors.BadInput(
            f"job {previous.name} has its files in {old or 'a claim'}, but this run would use {new or 'a claim'}",
            hint="keep the job's storage, or start a run with another name",
        )


def _check_folder(volume: Volume, job: str) -> None:
    try:
        volume.describe(job)
    except errors.NoSuchFile as error:
        message = f"there is nothing to resume, because {volume.description} has no folder {job}"
        raise errors.BadInput(message, hint="check the name") from error


def _check_folder_is_unused(volume: Volume, job: str) -> None:
    """Refuse the folder of an earlier job, whose saves the program would load. An interrupted upload does not count."""
    try:
        volume.describe(f"{job}/{paths.WORK}" if volume.claim else job)  # A bucket does not list sources.
    except errors.NoSuchFile:
        return
    raise errors.BadInput(
        f"{volume.description} has the files of an earlier job named {job}",
        hint=_describe_name_choices(job),
    )
