"""`JobFiles` lists, reads and downloads the files that a job has written to its volume."""

from __future__ import annotations

import errno
import os
import posixpath
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, Self

from disttrain.sdk import errors, paths
from disttrain.sdk.bucket import Bucket, get_bucket
from disttrain.sdk.helper_pods import add_job_labels
from disttrain.sdk.installation import find_installation
from disttrain.sdk.job import Job
from disttrain.sdk.log_lines import LogLine
from disttrain.sdk.transport import Request, Transport
from disttrain.sdk.volume import locate
from disttrain.sdk.volume.access import Progress, Volume
from disttrain.sdk.volume.checkpoints import CheckpointInfo, find_latest, list_checkpoints, to_datetime
from disttrain.sdk.volume.destination import Destination, choose_target
from disttrain.sdk.volume.download import TEMPORARY, Download, Downloaded
from disttrain.sdk.volume.manifest import AccessRequest, build_bucket_request, is_bound
from disttrain.sdk.volume.pod import START_SECONDS, AccessPod
from disttrain.sdk.volume.protocol import Entry
from disttrain.sdk.volume.stored_logs import read_stored_logs
from disttrain_contract import names
from disttrain_contract.paths import PACKAGES, WORK

LATEST = "@latest"
"""A path that starts with this is in the job's newest checkpoint."""
MAX_RESTARTS = 3
"""How often a download starts again because the job has changed or deleted its files."""
SEARCH_SECONDS = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class FileInfo:
    """A file or directory on a job's volume.

    Attributes:
        path: Its path, as `download` takes it.
        kind: `other` is a special file, or a link that is broken or leaves the volume. Other links are followed.
        size: The size of a file in bytes, and otherwise None.
        modified: When it was last changed.
    """

    path: str
    kind: Literal["file", "directory", "other"]
    size: int | None
    modified: datetime


class JobFiles:
    """The files of one job, from `Client.open_files`. Use it as a context manager, which deletes its pod.

    A relative path, such as `out/model`, starts in the job's working directory, or else in the job's folder on the
    volume. An absolute path, such as `/logs`, starts in that folder, or else is a path in the job's pods. `@latest`
    stands for the newest checkpoint. Methods raise `NoSuchFile` if a path does not exist, and are thread-safe.

    Args:
        name: The job's name.
        job: The job, or None if it was deleted.
        volume: The storage that has the job's folder.
        make_volume: Opens another claim that the job mounts, given its name.
    """

    def __init__(self, name: str, job: Job | None, volume: Volume, make_volume: Callable[[str], Volume]) -> None:
        self._name = name
        self._job = job
        self._make_volume = make_volume
        self._spec = job.spec if job is not None else {}
        self._volume = volume
        self._volumes = {volume.claim: volume}
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Delete the pod, without waiting for it."""
        for volume in tuple(self._volumes.values()):
            volume.close()

    def list(self, path: str = "", *, recursive: bool = False) -> Sequence[FileInfo]:
        """Return the contents of a directory, or one file.

        Without a path, return the contents of the working directory, followed by the rest of the job's folder.

        Args:
            path: A directory or a file.
            recursive: Include the contents of subdirectories.
        """
        if path:
            return self._list(path, *self._resolve(path), recursive=recursive)
        working = self._resolve(".")
        folder = self._resolve("/")
        found = self._list("", *working, recursive=recursive)
        if working[1].name == folder[1].name and working[0] is folder[0]:
            return found
        inner = working[1].name.removeprefix(folder[1].name)
        skip = rf"^\.|{TEMPORARY}|^{PACKAGES}/|^{re.escape(inner.lstrip('/'))}$"
        return [*found, *self._list("/", *folder, recursive=recursive, skip=skip)]

    def read(self, path: str, offset: int = 0, limit: int | None = None) -> bytes:
        """Return the contents of a file.

        Args:
            path: The file.
            offset: The number of bytes to skip.
            limit: The most bytes to return. By default, there is no limit.
        """
        volume, entry = self._resolve(path)
        return volume.read(entry.name, offset, limit)

    def checkpoints(self, *, verify: bool = False) -> Sequence[CheckpointInfo]:
        """Return the committed checkpoints, oldest first, followed by the checkpoints that the script has saved itself.

        Args:
            verify: Read all files in the pod, and compare them with the digests of their manifest.
        """
        try:
            return list_checkpoints(self._volume, self._name, verify=verify)
        except errors.NoSuchFile:
            return []

    def logs(
        self, *, ranks: frozenset[int] | None = None, tail: int | None = None, earlier_jobs: bool = False
    ) -> Iterator[LogLine]:
        """Yield the log lines of all pods that the job has had, merged by time.

        Args:
            ranks: If set, only lines of these ranks are returned, without the lines of the agents.
            tail: Return only this many lines of each rank and agent.
            earlier_jobs: Include the lines of earlier jobs of the same name. For a deleted job, they always are.
        """
        since = self._job.created if self._job is not None and not earlier_jobs else None
        return read_stored_logs(self._volume, self._name, ranks=ranks, tail=tail, since=since)

    def download(
        self,
        path: str,
        dest: str | os.PathLike[str],
        *,
        select: Callable[[str], bool] = lambda name: True,
        on_progress: Progress = lambda done, total: None,
    ) -> Downloaded:
        """Copy a file or directory to the local disk. See `Client.download` for the result and the errors.

        Args:
            path: The file or directory.
            dest: The local path of the copy. With `.` or a trailing slash, the copy is put into that directory.
            select: Given the relative path of a file in the directory, returns whether to copy it.
            on_progress: Called with the number of bytes so far and in total.
        """
        restarts = 0
        while True:
            try:
                return self._download_once(path, dest, select, on_progress)
            except OSError as error:
                hint = "make room and repeat the command to continue" if error.errno == errno.ENOSPC else ""
                raise errors.BadInput(f"cannot write to {dest}: {error}", hint=hint) from error
            except _SourceChangedError as change:
                restarts += 1
                if restarts > MAX_RESTARTS or not self._exists(path):
                    raise errors.VolumeError(
                        f"the job changed or deleted a file during the copy ({change}). No local file was replaced",
                        hint=f"repeat the command, or copy the newest checkpoint: {self._name}:{LATEST}",
                    ) from change

    def _download_once(
        self, path: str, dest: str | os.PathLike[str], select: Callable[[str], bool], on_progress: Progress
    ) -> Downloaded:
        volume, source = self._resolve(path)
        if source.kind == "other":
            raise errors.BadInput(f"{self._name}:{path} is a special file, which cannot be copied")
        name = posixpath.basename(posixpath.normpath(path))
        name = self._name if name in ("", ".", "..") else "latest" if name == LATEST else name
        is_directory = source.kind == "directory"
        destination = Destination(choose_target(dest, name, is_directory=is_directory), is_directory=is_directory)
        is_live = self._job is not None and not self._job.finished
        download = Download(
            source.name, self._name, destination, is_live=is_live, select=select, on_progress=on_progress
        )
        with destination.lock():
            try:
                return volume.run(download.run)
            except errors.VolumeError as error:
                if error.is_gone:
                    raise _SourceChangedError(str(error)) from error
                raise

    def _list(
        self, path: str, volume: Volume, top: Entry, *, recursive: bool, skip: str = TEMPORARY
    ) -> Sequence[FileInfo]:
        if top.kind != "directory":
            return [_make_info(path, top)]
        entries = volume.scan(top.name, recursive=recursive, skip=skip)
        return [_make_info(posixpath.normpath(posixpath.join(path, entry.name)), entry) for entry in entries]

    def _exists(self, path: str) -> bool:
        try:
            self._resolve(path)
        except errors.NoSuchFile:
            return False
        return True

    def _resolve(self, path: str) -> tuple[Volume, Entry]:
        """Return the first place that a path may mean and that exists."""
        for _ in range(MAX_RESTARTS if path.startswith(LATEST) else 0):
            with suppress(errors.NoSuchFile):  # The job may replace a checkpoint between two requests.
                return self._resolve_once(path)
        return self._resolve_once(path)

    def _resolve_once(self, path: str) -> tuple[Volume, Entry]:
        first, _, rest = path.partition("/")
        if first == LATEST:
            if (latest := find_latest(self.checkpoints())) is None:
                raise errors.NoSuchFile(f"job {self._name} has no checkpoint yet", code=errno.ENOENT, path=path)
            inner = latest.path if latest.path.startswith("/") else f"/{WORK}/{latest.path}"
            path = f"{inner}/{rest}" if rest else inner
        for place in locate.list_places(self._name, self._spec, path):
            volume = self._get_volume(place.claim)
            try:
                return volume, volume.describe(place.path)
            except errors.NoSuchFile:
                continue
        raise self._explain_missing(path)

    def _get_volume(self, claim: str | None) -> Volume:
        with self._lock:
            if claim is not None and claim not in self._volumes:
                self._volumes[claim] = self._make_volume(claim)
            return self._volume if claim is None else self._volumes[claim]

    def _explain_missing(self, path: str) -> errors.NoSuchFile:
        where = f"{'on' if self._volume.claim else 'in'} {self._volume.description}"
        message = f"job {self._name} has no {path} {where}"
        hint = f"list its files: disttrain ls {self._name}"
        if path in ("", ".", "/"):
            message = f"job {self._name} has written nothing {where} yet"
            hint = ""
        elif self._job is not None and not (self._spec.get("source") or self._spec.get("workingDir")):
            hint += (
                ". Its working directory is in the container, so files saved to relative paths end with the pod. "
                "Use disttrain run, or set spec.workingDir to $(DISTTRAIN_JOB_DIR)/work"
            )
        return errors.NoSuchFile(message, code=errno.ENOENT, path=path, hint=hint)


class _SourceChangedError(Exception):
    """The job has changed or deleted a file that was being copied."""


class JobFilesFinder:
    """Finds the claim or bucket of one job, which may have been deleted, and opens its files."""

    def __init__(self, transport: Transport, namespace: str, on_status: Callable[[str], None]) -> None:
        self._transport = transport
        self._namespace = namespace
        self._on_status = on_status

    def open(self, name: str, claim: str | None, storage: Bucket | None = None) -> JobFiles:
        """Return the files of a job. See `Client.open_files`."""
        locate.check_job_name(name)
        if storage is not None:
            if claim is not None:
                raise errors.BadInput("--claim and --storage name different places", hint="remove either")
            if (default := self._find_default_bucket()) and not (storage.secrets or storage.service_account):
                storage = default if default.url.rstrip("/") == storage.url.rstrip("/") else storage
            return JobFiles(name, None, self._find_in_bucket(name, storage), self._make_volume)
        try:
            job = Job(self._get(paths.job(self._namespace, name)))
        except errors.NotFound as missing:
            if missing.hint and claim is None:  # The cluster does not serve DistTrainJob.
                raise
            return JobFiles(name, None, self._find_deleted(name, claim, missing), self._make_volume)
        spec = add_job_labels(job.spec, job.raw["metadata"])
        if claim is None and (url := get_bucket(spec)):
            return JobFiles(name, job, self._open_bucket(url, name, spec), lambda other: self._make_volume(other, spec))
        if not (claim := claim or job.claim_name):
            raise errors.BadInput(
                f"job {name} has no volume, so its files exist only in its pods",
                hint="set spec.checkpoint.volume, or start the job with disttrain run",
            )
        if not self._has_volume(claim):
            message = f"job {name} has no files, because claim {claim} does not exist or has no volume yet"
            raise errors.NoSuchFile(message, code=errno.ENOENT, hint=f"disttrain describe {name} -n {self._namespace}")
        volume = self._make_volume(claim, spec, folder=name)
        return JobFiles(name, job, volume, lambda other: self._make_volume(other, spec))

    def _find_deleted(self, name: str, claim: str | None, missing: errors.NotFound) -> Volume:
        """Return the volume that has the folder of a deleted job, or raise NotFound."""
        searched = claim or names.claim_name(name)
        try:
            if claim is not None or self._has_volume(searched):
                volume = self._check_claim(name, searched)
            elif (stored := self._search_default_bucket(name)) is not None:
                volume = stored
            elif claims := self._list_candidates():
                self._on_status(f"there is no job {name}; looking for its files on the namespace's claims")
                volume, searched = locate.search_claims(
                    name, claims, lambda c: self._make_volume(c, {}, SEARCH_SECONDS)
                )
            else:
                hint = "if it was deleted and its files are in a bucket, add --storage with the URL that the run had"
                raise errors.NotFound(str(missing), status=missing.status, hint=hint)
        except errors.NotAllowed as refusal:
            hint = f"if it was deleted, its files may remain, but {refusal.hint}"
            raise errors.NotFound(str(missing), status=missing.status, hint=hint) from refusal
        if volume is None:
            hint = f"its files were not found on these claims: {searched}. Name another with --claim, or use --storage"
            raise errors.NotFound(str(missing), status=missing.status, hint=hint)
        return volume

    def _find_default_bucket(self) -> Bucket | None:
        release = find_installation(self._transport, self._namespace)
        if release is None or not release.default_storage_url:
            return None
        secrets = (release.default_storage_secret,) if release.default_storage_secret else ()
        return Bucket(release.default_storage_url, secrets, release.default_storage_service_account or None)

    def _search_default_bucket(self, name: str) -> Volume | None:
        """Return the volume of a deleted job in the chart's bucket. After a failure, a claim may still have it."""
        if (bucket := self._find_default_bucket()) is None:
            return None
        self._on_status(f"there is no job {name}; looking for its files in {bucket.url}")
        try:
            return self._find_in_bucket(name, bucket)
        except (errors.NotFound, errors.VolumeError) as error:
            self._on_status(str(error))
            return None

    def _find_in_bucket(self, name: str, bucket: Bucket) -> Volume:
        """Return the volume for the folder of a deleted job in a bucket, or raise NotFound."""
        trainer = {"name": names.CONTAINER, "envFrom": [{"secretRef": {"name": secret}} for secret in bucket.secrets]}
        account = {"serviceAccountName": bucket.service_account} if bucket.service_account else {}
        spec = {"template": {"spec": {"containers": [trainer], **account}}}
        url = bucket.url.rstrip("/").removesuffix(f"/{self._namespace}/{name}")  # The status shows the job's own URL.
        with ExitStack() as pod:
            volume = pod.enter_context(self._open_bucket(url, name, spec))
            try:
                volume.describe(name)
            except errors.NoSuchFile as error:
                hint = "check the name and the namespace, and give --storage the URL that the run had"
                message = f"there are no files of a job {name} in {volume.description}"
                raise errors.NotFound(message, status=404, hint=hint) from error
            except errors.VolumeError as error:
                hint = error.hint or "name the credentials of a deleted job with --secret or --service-account"
                raise errors.VolumeError(str(error), hint=hint) from error
            pod.pop_all()
        return volume

    def _open_bucket(self, url: str, name: str, spec: Mapping[str, Any]) -> Volume:
        request = build_bucket_request(url, self._namespace, name, spec)
        return Volume(AccessPod(self._transport, self._namespace, request, self._on_status))

    def _check_claim(self, name: str, claim: str) -> Volume | None:
        if not self._has_volume(claim):
            raise errors.BadInput(f"claim {claim} does not exist in namespace {self._namespace}, or has no volume")
        volume = self._make_volume(claim)
        has_folder = False
        try:
            has_folder = locate.has_folder(volume, name)
        finally:
            if not has_folder:
                volume.close()
        return volume if has_folder else None

    def _list_candidates(self) -> Sequence[str]:
        claims, pods = (self._get(paths.core(self._namespace, k))["items"] for k in ("persistentvolumeclaims", "pods"))
        jobs = [Job(raw) for raw in self._get(paths.jobs(self._namespace))["items"]]
        return locate.choose_claims_to_search(claims, jobs, pods)

    def _has_volume(self, claim: str) -> bool:
        """Return whether a claim exists and is bound. A reader must never be the pod that decides where it binds."""
        try:
            return is_bound(self._get(paths.core(self._namespace, "persistentvolumeclaims", claim)))
        except errors.NotFound:
            return False

    def _make_volume(
        self, claim: str, spec: Mapping[str, Any] | None = None, seconds: float = START_SECONDS, folder: str = ""
    ) -> Volume:
        request = AccessRequest(claim=claim, spec=spec or {}, folder=folder)
        return Volume(AccessPod(self._transport, self._namespace, request, self._on_status, seconds))

    def _get(self, path: str) -> dict[str, Any]:
        return dict(self._transport.send(Request(method="GET", path=path)).body)


def _make_info(path: str, entry: Entry) -> FileInfo:
    size = entry.size if entry.kind == "file" else None
    return FileInfo(path=path, kind=entry.kind, size=size, modified=to_datetime(entry.mtime_ns))
