"""The places from which an input is fetched: a repository of the Hugging Face Hub, or a prefix in a bucket."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any, Protocol

from disttrain_contract.artifacts import HUB_SCHEME, Artifact
from disttrain_runtime.bundle.packages import prefer_bundled_hub
from disttrain_runtime.checkpoint.remote.store import StoreError, connect
from disttrain_runtime.optional.artifacts.files import (
    MAX_FILES,
    Listing,
    RemoteFile,
    TransferError,
    check_paths,
    is_selected,
)
from disttrain_runtime.system.durable import CHUNK

_TIMEOUT_SECONDS = 30
_SHA256_DIGITS = 64
_TOKEN_FIX = "put a token that may read it into the key HF_TOKEN of the input's Secret (secretRef)"


class Source(Protocol):
    """The origin of one input. Methods raise TransferError or StoreError."""

    def list_files(self) -> Listing:
        """Return the present version of the selected files."""

    def read(self, commit: str, file: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        """Yield a range of the listed version of a file, and never of another version."""

    def is_intact(self, file: RemoteFile, copy: Path) -> bool:
        """Return whether a copy has the checksum in the listing, if that has one."""


def open_source(artifact: Artifact) -> Source:
    """Return the source of an input, without contacting it."""
    return HubSource(artifact) if artifact.is_on_hub else BucketSource(artifact)


def _select_files(artifact: Artifact, found: Iterator[RemoteFile]) -> list[RemoteFile]:
    files = sorted(islice((file for file in found if is_selected(artifact, file.path)), MAX_FILES + 1))
    if len(files) > MAX_FILES:
        raise TransferError(f"it has more than {MAX_FILES:,} files. Pack them into archives, or mount them as a volume")
    if not files and (artifact.include or artifact.exclude):
        raise TransferError(f"{artifact.uri} has no file that passes include and exclude. Correct the URI or them")
    if not files:
        raise TransferError(f"there are no files below {artifact.uri}. Correct storageUri, which must name a folder")
    return files


class BucketSource:
    """The objects below a prefix. Their ETags fix the version."""

    def __init__(self, artifact: Artifact) -> None:
        self._artifact = artifact
        self._store = connect(artifact.uri)

    def list_files(self) -> Listing:
        found = (RemoteFile(*entry) for entry in self._store.list_versions() if entry[0])
        files = _select_files(self._artifact, found)
        # Consoles and Azure's hierarchical namespace keep an empty object for each folder.
        folders = {file.path[:end] for file in files for end, char in enumerate(file.path) if char == "/"}
        files = [file for file in files if file.size or file.path not in folders]
        check_paths([file.path for file in files])
        return Listing(files)

    def read(self, commit: str, file: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        from obstore.exceptions import PreconditionError

        try:
            yield from self._store.read_version(file.path, file.version, start, end)
        except StoreError as error:
            if not isinstance(error.__cause__, PreconditionError | FileNotFoundError):
                raise
            raise TransferError(
                f"{file.path} was changed or deleted after the job had first listed it, and all pods must have the "
                "same data. Put it back, or submit the job again"
            ) from None

    def is_intact(self, file: RemoteFile, copy: Path) -> bool:
        return True


class HubSource:
    """A model or a dataset. Its commit fixes the version.

    `snapshot_download` is not used, because it discards the unfinished files of a process that is killed.
    """

    def __init__(self, artifact: Artifact) -> None:
        prefer_bundled_hub()
        try:
            from huggingface_hub import get_session, set_client_factory
            from huggingface_hub.utils import http_stream_backoff  # noqa: F401 - versions before 1.0 lack it
        except ImportError as error:
            raise TransferError(f"{error}. Install huggingface_hub 1.0 or newer") from None
        default = get_session()  # It has no timeout. Its class depends on the version of huggingface_hub.
        options = {"event_hooks": default.event_hooks, "follow_redirects": True, "timeout": _TIMEOUT_SECONDS}
        client_class: Any = type(default)
        set_client_factory(lambda: client_class(**options))
        self._artifact = artifact
        name = artifact.uri.removeprefix(HUB_SCHEME)
        self._kind = "dataset" if name.startswith("datasets/") else "model"
        self._name = name.removeprefix("datasets/")

    def list_files(self) -> Listing:
        from huggingface_hub import HfApi, get_hf_file_metadata
        from huggingface_hub.hf_api import RepoFile

        api = HfApi()
        with self._convert_errors():
            revision = self._artifact.revision or None
            commit = api.repo_info(self._name, repo_type=self._kind, revision=revision, timeout=_TIMEOUT_SECONDS).sha
            tree = api.list_repo_tree(self._name, repo_type=self._kind, revision=commit, recursive=True)
            entries = (entry for entry in tree if isinstance(entry, RepoFile))
            found = (RemoteFile(e.path, e.size, e.lfs.sha256 if e.lfs else e.blob_id) for e in entries)
            files = _select_files(self._artifact, found)
            check_paths([file.path for file in files])
            # Everyone may list a gated repository, and read its README.
            get_hf_file_metadata(self._locate(commit, max(files, key=lambda file: file.size)))
        return Listing(files, commit)

    def read(self, commit: str, file: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, http_stream_backoff

        is_whole = end - start == file.size
        headers = build_hf_headers() | ({} if is_whole else {"Range": f"bytes={start}-{end - 1}"})
        with (
            self._convert_errors(),
            http_stream_backoff("GET", self._locate(commit, file), headers=headers) as response,
        ):
            hf_raise_for_status(response)
            if not is_whole and response.status_code != 206:
                raise TransferError("the server cannot send a part of a file. Set HF_ENDPOINT to one that can")
            yield from response.iter_bytes()

    def is_intact(self, file: RemoteFile, copy: Path) -> bool:
        is_blob = len(file.version) != _SHA256_DIGITS
        digest = hashlib.sha1(b"blob %d\0" % file.size, usedforsecurity=False) if is_blob else hashlib.sha256()
        with copy.open("rb") as content:
            while chunk := content.read(CHUNK):
                digest.update(chunk)
        return digest.hexdigest() == file.version

    def _locate(self, commit: str, file: RemoteFile) -> str:
        from huggingface_hub import hf_hub_url

        return str(hf_hub_url(self._name, file.path, repo_type=self._kind, revision=commit))

    @contextmanager
    def _convert_errors(self) -> Iterator[None]:
        """Explain the library's errors. Their own messages are not used, because they can have a signed URL."""
        from huggingface_hub import constants, errors

        subject = f"the {self._kind} {self._name}"
        try:
            yield
        except errors.GatedRepoError:
            raise TransferError(f"{subject} is gated. Accept its terms on the Hub, and {_TOKEN_FIX}") from None
        except errors.RevisionNotFoundError:
            revision = self._artifact.revision or "main"
            raise TransferError(f"{subject} has no branch, tag or commit {revision}. Correct revision") from None
        except errors.HfHubHTTPError as error:
            status = error.response.status_code
            if status in (401, 404):  # The Hub does not reveal whether a private repository exists.
                raise TransferError(
                    f"{subject} does not exist or is private. Correct storageUri (hf://OWNER/MODEL or "
                    f"hf://datasets/OWNER/DATASET), or {_TOKEN_FIX}"
                ) from None
            if status in (408, 429) or status >= 500:
                raise TransferError(f"the Hub answers with status {status}", "RemoteUnreachable") from None
            raise TransferError(f"the Hub refuses {subject} with status {status}. Check it, or {_TOKEN_FIX}") from None
        except Exception as error:
            if not type(error).__module__.startswith("httpx"):  # Its name depends on the version of huggingface_hub.
                raise
            raise TransferError(
                f"{constants.ENDPOINT} cannot be reached ({type(error).__name__}). Check the network, or set "
                "HF_ENDPOINT, HTTPS_PROXY or SSL_CERT_FILE",
                "RemoteUnreachable",
            ) from None
