"""A small wrapper around obstore with the operations that remote checkpoints need.

Its errors are converted to `StoreError`, which tells the user what to fix.
"""

from __future__ import annotations

import configparser
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from disttrain_contract.remote import SCHEMES
from disttrain_runtime.bundle.packages import prefer_bundled_remote
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.system.wording import choose_wording

PART_BYTES = 8 * 1024 * 1024
"""The size of a read, and the least size of one part of an upload."""
MAX_PARTS = 9000
"""Object stores allow 10,000 parts in a file."""
CONCURRENT_PARTS = 4
# The default `timeout` would end any download after 30 s. HTTP is used only if the user's endpoint asks for it.
_CLIENT_OPTIONS = {"allow_http": True, "connect_timeout": "5s", "read_timeout": "120s", "timeout": "24h"}
_RETRY_CONFIG = {"max_retries": 4, "retry_timeout": timedelta(seconds=15)}

_UNREACHABLE = ("RemoteUnreachable", "cannot be reached", "check the endpoint and the network")
_CREDENTIALS_FIX = "check the credentials in the job's environment or service account, and their permissions"
_ERRORS = {
    r"status code: 507|QuotaExceeded|os error (28|122)\b": (
        "RemoteFull", "is full", "free up space or lower checkpoint.keep",
    ),
    r"status code: (408|429|50[0234])|RequestTimeout": _UNREACHABLE,
    # Without other credentials, obstore asks the cloud's metadata server.
    r"/latest/(api/token|meta-data)|/computeMetadata/|/metadata/identity/": (
        "RemoteDenied", "needs credentials, but none were found", _CREDENTIALS_FIX,
    ),
    r"HTTP error|response body": _UNREACHABLE,
    r"configured region|AuthorizationHeaderMalformed": (
        "RemoteMissing", "is in another region", "set AWS_REGION to that of the bucket",
    ),
    r"Account must be specified": ("RemoteMissing", "names no account", "set AZURE_STORAGE_ACCOUNT_NAME"),
    r"status code: 404": ("RemoteMissing", "does not exist", "create the bucket or correct checkpoint.remote"),
    r"status code: 40[13]|os error (13|30)\b|^Permission|(Expired|Invalid\w*)Token"
    r"|token request|Access ?Key|credential|service account": (
        "RemoteDenied", "denies access", _CREDENTIALS_FIX,
    ),
}  # fmt: skip
"""The reason, problem and fix for the first pattern that matches. obstore raises one class for most of these."""


class StoreError(Exception):
    """Remote storage cannot be used. `reason` is a CamelCase status reason, and the message suggests a fix."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


def connect(url: str) -> Store:
    """Create a client with the current credentials, without contacting the store. Raises StoreError."""
    scheme = urlsplit(url).scheme
    if scheme not in SCHEMES:
        raise StoreError(
            "RemoteUnsupported", f"checkpoint.remote must use one of the schemes {', '.join(SCHEMES)}, not {scheme}"
        )
    prefer_bundled_remote()
    with _convert_errors(url):
        from obstore.store import LocalStore, from_url

        if scheme == "file":
            return Store(LocalStore(Path(url.removeprefix("file://")).absolute(), mkdir=True), url)
        client = dict(_CLIENT_OPTIONS)
        options: dict[str, Any] = {"client_options": client, "retry_config": _RETRY_CONFIG}
        if scheme == "s3":
            options |= _read_aws_profile()
            if authorities := os.environ.get("AWS_CA_BUNDLE"):
                client["root_certificate"] = Path(authorities).read_bytes()
        try:
            return Store(from_url(url, **options), url)
        except Exception as error:
            if "No CA certificates" not in str(error):
                raise
        import certifi  # The bundle has it for images without certificates.

        client["root_certificate"] = Path(certifi.where()).read_bytes()
        return Store(from_url(url, **options), url)


def _read_aws_profile() -> dict[str, str]:
    """Return the keys in AWS's credentials file, which obstore ignores. Unlike a variable, a file can be renewed."""
    if os.environ.keys() & {"AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE"}:
        return {}
    path = os.environ.get("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")
    profiles = configparser.RawConfigParser()
    try:
        profiles.read(os.path.expanduser(path))  # noqa: PTH111 - pathlib raises an error for a user without a home
    except configparser.Error:  # Its message would quote the keys.
        raise StoreError("RemoteDenied", f"{path} is not a valid AWS credentials file: correct it") from None
    name = os.environ.get("AWS_PROFILE", "default")
    keys = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
    return {key: profiles[name][key] for key in keys if profiles.has_option(name, key)}


class Store:
    """A directory in an object store. Paths are relative to it, and methods raise StoreError."""

    def __init__(self, client: Any, url: str) -> None:
        self._client = client
        self.url = url

    def list_directories(self, path: str) -> tuple[str, ...]:
        """Return the names of the subdirectories of `path`, which need not exist. Some may be empty."""
        with _convert_errors(self.url):
            return tuple(name.rpartition("/")[2] for name in self._client.list_with_delimiter(path)["common_prefixes"])

    def list_files(self, path: str) -> dict[str, int]:
        """Return all files below `path`, with the times of their upload in nanoseconds."""
        with _convert_errors(self.url):
            entries = self._client.list(path).collect()
        return {entry["path"]: int(entry["last_modified"].timestamp() * 1e9) for entry in entries}

    def exists(self, path: str) -> bool:
        """Return whether a file exists."""
        return self.size(path) is not None

    def size(self, path: str) -> int | None:
        """Return the size of a file in bytes, or None if it does not exist."""
        with _convert_errors(self.url), suppress(FileNotFoundError):
            return int(self._client.head(path)["size"])
        return None

    def get(self, path: str, at_most: int) -> bytes | None:
        """Read a small file. Return None if it does not exist, and empty bytes if it exceeds `at_most` bytes."""
        with _convert_errors(self.url), suppress(FileNotFoundError):
            response = self._client.get(path)
            return bytes(response.bytes()) if response.meta["size"] <= at_most else b""
        return None

    def put(self, path: str, data: bytes) -> None:
        """Write a small file atomically."""
        with _convert_errors(self.url):
            self._client.put(path, data, use_multipart=False)

    def put_if_absent(self, path: str, data: bytes) -> None:
        """Write a small file unless it exists. Only a store that honors `If-None-Match` makes this atomic."""
        if self.exists(path):
            return
        with suppress(Exception):  # Another client was first, or the store has no conditional writes.
            self._client.put(path, data, mode="create")
        if not self.exists(path):
            self.put(path, data)

    def read(self, path: str, offset: int = 0) -> Iterator[bytes]:
        """Stream a large file in chunks. A missing file yields nothing and so fails its digest check."""
        with _convert_errors(self.url), suppress(FileNotFoundError), Path(os.devnull).open("wb") as null:
            for chunk in self._client.get(path, options={"range": {"offset": offset}} if offset else None).stream(
                PART_BYTES
            ):
                null.write(chunk)  # Hang detection reads the kernel's I/O counters, which omit received data.
                yield bytes(chunk)

    def write(self, path: str, chunks: Iterable[bytes], size: int = 0) -> None:
        """Stream about `size` bytes into a file, which appears only if all chunks have arrived."""
        part = max(PART_BYTES, size // MAX_PARTS)
        with _convert_errors(self.url):
            data = iter(chunks) if size > part else b"".join(chunks)
            self._client.put(path, data, chunk_size=part, max_concurrency=CONCURRENT_PARTS)

    def delete(self, files: Iterable[str]) -> None:
        """Delete files in this order. They need not exist."""
        for file in files:
            with _convert_errors(self.url), suppress(FileNotFoundError):
                self._client.delete(file)

    def remove(self, path: str, first: str) -> None:
        """Delete a directory, starting with the file `first`, so that a partly deleted checkpoint has no manifest."""
        self.delete(sorted(self.list_files(path), key=lambda name: name != f"{path}/{first}"))
        if self.url.startswith("file:"):  # obstore lists neither directories nor its own unfinished files.
            shutil.rmtree(self._client.prefix / path, ignore_errors=True)


@contextmanager
def _convert_errors(url: str) -> Iterator[None]:
    try:
        yield
    except (StoreError, RejectedError):
        raise
    except Exception as error:
        raise to_store_error(error, url) from error


def to_store_error(error: Exception, url: str) -> StoreError:
    """Return the StoreError that explains an exception of obstore and how to fix it."""
    if isinstance(error, ImportError):
        fix = choose_wording(cluster="use an image with glibc and a standard CPython", local="install obstore")
        return StoreError("RemoteUnsupported", f"the library for {url} cannot be loaded ({error}): {fix}")
    summary, _, causes = str(error).partition("Debug source:")
    # A query can hold a token, and a duration would make each repetition of the error a new event.
    summary = re.sub(r"(?<!<)\?\S+| in [\d.]+\S?s\b.*?(?= - )", "", " ".join(summary.split()))
    code = re.search(r"<Code>(\w+)", summary)
    detail = (summary.partition("<")[0].split("Error performing ")[-1][:300] + (code[1] if code else "")).rstrip(": ")
    if "InvalidCertificate(" in causes:
        return StoreError("RemoteDenied", f"{url} has an untrusted certificate ({detail}): set SSL_CERT_FILE to its CA")
    matches = (found for pattern, found in _ERRORS.items() if re.search(pattern, f"{type(error).__name__} {summary}"))
    reason, problem, fix = next(matches, ("RemoteFailed", "failed", "check the storage service"))
    return StoreError(reason, f"{url} {problem} ({detail}): {fix}")
