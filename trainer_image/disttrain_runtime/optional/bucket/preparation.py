"""Gives all pods of a job without a volume the same source and packages.

An uploaded archive never changes, so each pod unpacks it. A branch, a ConfigMap or a package index can change between
two pods. So the first pod to finish stores its prepared files, and all others use them.
"""

from __future__ import annotations

import hashlib
import shutil
import tarfile
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath
from typing import TypeVar

from disttrain_contract import paths
from disttrain_contract.agent_protocol import Preparation
from disttrain_contract.env import WorkerEnv
from disttrain_runtime.agent.preparation.errors import SourceError
from disttrain_runtime.checkpoint.remote.patience import DENIED, may_pass
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.optional.bucket.index import MAX_INDEX_BYTES
from disttrain_runtime.system.durable import CHUNK, write_file

T = TypeVar("T")

PREPARED = "prepared"
RETRY_SECONDS = 2.0
_DIRECTORIES = (paths.WORK, paths.PACKAGES, paths.PREPARATION)
_DIGEST_BYTES = 64


def share_preparation(
    worker: WorkerEnv, job_dir: Path, report: Callable[[Preparation], None], prepare: Callable[[], object]
) -> None:
    """Download the job's source and packages into `job_dir`. If no pod has them yet, call `prepare` and upload them."""
    run = worker.run
    remote = RemotePreparation(run.checkpoint.remote or "", job_dir, worker.job_uid, report)
    archive = run.source.archive if run.source is not None else ""
    can_change = run.pip is not None or not archive
    if can_change and remote.download_prepared():
        return
    if archive:
        remote.download_archive(archive)
    if can_change:
        prepare()
        remote.upload_prepared()


@dataclass(frozen=True, slots=True)
class RemotePreparation:
    """The source and the packages of a job in its bucket. Methods wait during an outage, and raise SourceError."""

    url: str
    job_dir: Path
    job_uid: str
    report: Callable[[Preparation], None]

    def download_archive(self, sha256: str) -> None:
        """Put the uploaded archive where it would be on a volume."""
        key = str(paths.source_archive(PurePosixPath(), sha256))
        (self.job_dir / key).parent.mkdir(parents=True, exist_ok=True)
        self._download(key, self.job_dir / key, sha256)

    def download_prepared(self) -> bool:
        """Replace this pod's source and packages with the job's, and return False if the job has none yet."""
        digest = self._retry(lambda store: store.get(self._locate("digest"), _DIGEST_BYTES))
        if digest is None:
            return False
        self.report(Preparation(activity="downloading the source and the packages"))
        self.job_dir.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self.job_dir) as temporary:
            path = Path(temporary, "prepared.tar")
            self._download(self._locate(f"{digest.decode()}.tar"), path, digest.decode())
            for name in _DIRECTORIES:
                shutil.rmtree(self.job_dir / name, ignore_errors=True)
            with tarfile.open(path) as archive:  # It holds the code that this pod is about to run.
                archive.extraction_filter = getattr(tarfile, "tar_filter", None)
                archive.extractall(self.job_dir)
        return True

    def upload_prepared(self) -> None:
        """Upload this pod's source and packages for the job, or download the files of a pod that was faster."""
        if self.download_prepared():
            return
        self.report(Preparation(activity="uploading the source and the packages"))
        with tempfile.TemporaryFile(dir=self.job_dir) as file:
            with tarfile.open(fileobj=file, mode="w") as archive:
                for name in (name for name in _DIRECTORIES if (self.job_dir / name).exists()):
                    archive.add(self.job_dir / name, name)
            size = file.tell()
            file.seek(0)
            digest = hashlib.sha256()
            while chunk := file.read(CHUNK):
                digest.update(chunk)

            def upload(store: Store) -> bool:
                file.seek(0)
                key = self._locate(f"{digest.hexdigest()}.tar")
                store.write(key, iter(partial(file.read, CHUNK), b""), size)
                store.put_if_absent(self._locate("digest"), digest.hexdigest().encode())
                is_first = store.get(self._locate("digest"), _DIGEST_BYTES) == digest.hexdigest().encode()
                with suppress(StoreError):
                    earlier = [name for name in store.list_files(PREPARED) if not name.startswith(self._locate(""))]
                    store.delete(earlier if is_first else [key])
                return is_first

            is_first = self._retry(upload)
        if not is_first:
            self.download_prepared()

    def keep_first(self, name: str, create: Callable[[], str]) -> str:
        """Return the text that the job has stored under a name. Until it has one, each pod offers that of `create`."""
        key = self._locate(name)
        while (data := self._retry(lambda store: store.get(key, MAX_INDEX_BYTES))) is None:
            self._retry(partial(Store.put_if_absent, path=key, data=create().encode()))
        return data.decode()

    def _locate(self, name: str) -> str:
        return f"{PREPARED}/{self.job_uid}/{name}"

    def _download(self, key: str, target: Path, sha256: str) -> None:
        def download(store: Store) -> str:
            target.unlink(missing_ok=True)
            return write_file(target, store.read(key))[1]

        if self._retry(download) != sha256:
            raise SourceError(f"{self.url}/{key} is missing or damaged. Start the job again with `disttrain run`")

    def _retry(self, request: Callable[[Store], T]) -> T:
        denied_since = time.monotonic()
        while True:
            try:
                return request(connect(self.url))
            except StoreError as error:
                if error.reason != DENIED:
                    denied_since = time.monotonic()
                if not may_pass(error.reason, time.monotonic() - denied_since):
                    raise SourceError(f"the job cannot be prepared, because {error}") from None
                self.report(Preparation(activity=f"waiting, because {error}"))
            time.sleep(RETRY_SECONDS)
