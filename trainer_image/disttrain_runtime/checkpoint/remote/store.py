"""A small wrapper around obstore with the operations that remote checkpoints need.

Its errors are converted to `StoreError`, which tells the user what to fix.
"""

from __future__ import annotations

import configparser
import os
import random
import re
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

from disttrain_contract.remote import SCHEMES
from disttrain_runtime.bundle.packages import prefer_bundled_remote
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.remote.patience import DENIED, OUTAGES
from disttrain_runtime.checkpoint.remote.ranges import read_in_order
from disttrain_runtime.system.wording import choose_wording

T = TypeVar("T")

PART_BYTES = 8 * 1024 * 1024
"""The size of a read, and the least size of one part of an upload."""
MAX_PARTS = 9000
"""Object stores allow 10,000 parts in a file."""
CONCURRENT_PARTS = 4
# The default `timeout` would end any download after 30 s. HTTP is used only if the user's endpoint asks for it.
_CLIENT_OPTIONS = {"allow_http": True, "connect_timeout": "5s", "read_timeout": "120s", "timeout": "24h"}
_RETRIES = {"max_retries": 4, "retry_timeout": timedelta(seconds=15)}
"""A small request fails soon, so that the status shows an outage. Its caller repeats it."""
_TRANSFER_RETRIES = {
    "max_retries": 15,
    "retry_timeout": timedelta(seconds=60),
    "backoff": {"init_backoff": timedelta(seconds=0.3), "max_backoff": timedelta(seconds=8), "base": 4},
}
"""The failure of one part costs the whole file, so a part waits out throttling."""
_TOKEN_PAUSES = (0.2, 0.8)
_PASSING_TOKEN_ERROR = re.compile(r"\b(Throttling\w*|IDPCommunicationError|InvalidIdentityToken)\b")
"""The errors of AWS STS that its own SDKs repeat."""
_CHUNK_BYTES = 1024 * 1024
_SETTINGS = ("AWS_", "AZURE_", "GOOGLE_", "SSL_")
_CREDENTIAL_FILES = frozenset(
    {"GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH", "AWS_CA_BUNDLE"}
)
"""The files that a client reads only once."""

_UNREACHABLE = ("RemoteUnreachable", "cannot be reached", "check the endpoint and the network")
_CREDENTIALS_FIX = "check the credentials in the job's environment or service account, and their permissions"
_ERRORS = {
    r"status code: 507|QuotaExceeded|os error (28|122)\b": (
        "RemoteFull", "is full", "free up space or lower checkpoint.keep",
    ),
    r"status code: (408|429|50[0234])|RequestTimeout": _UNREACHABLE,
    # S3 may put an error into a response with status 200. A repeated completion then finds no upload.
    r"<Code>(InternalError|SlowDown|ServiceUnavailable|NoSuchUpload)<": _UNREACHABLE,
    r"<Code>(Throttling\w*|IDPCommunicationError)<": (
        "RemoteUnreachable", "cannot be reached without a token", "check the token service if this lasts",
    ),
    # Without other credentials, obstore asks the cloud's metadata server.
    r"/latest/(api/token|meta-data)|/computeMetadata/|/metadata/identity/": (
        "RemoteDenied", "needs credentials, but none were found", _CREDENTIALS_FIX,
    ),
    r"HTTP error|response body": _UNREACHABLE,
    r"configured region|AuthorizationHeaderMalformed": (
        "RemoteMissing", "is in another region", "set AWS_REGION to that of the bucket",
    ),
    r"Account must be specified": ("RemoteMissing", "names no account", "set AZURE_STORAGE_ACCOUNT_NAME"),
    # The response to HEAD has no body, so an expired token shows only in its status.
    r"HEAD \S+ .*status code: 400": ("RemoteDenied", "denies access", _CREDENTIALS_FIX),
    r"status code: 404": ("RemoteMissing", "does not exist", "create the bucket or correct checkpoint.remote"),
    r"status code: 40[13]|os error (13|30)\b|^Permission|(Expired|Invalid\w*)Token"
    r"|token request|Access ?Key|credential|service account": (
        "RemoteDenied", "denies access", _CREDENTIALS_FIX,
    ),
}  # fmt: skip
"""The reason, problem and fix for the first pattern that matches. obstore raises one class for most of these."""


class _Credentials(NamedTuple):
    """What a client has read when it was created."""

    variables: tuple[tuple[str, str], ...]
    file_versions: tuple[int, ...]
    profile: tuple[tuple[str, str], ...]


class StoreError(Exception):
    """Remote storage cannot be used. `reason` is a CamelCase status reason, and the message suggests a fix."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


def connect(url: str) -> Store:
    """Return the store with the current credentials, without contacting it. Raises StoreError.

    A client caches its token, so it is kept until the credentials change or are refused.
    """
    scheme = urlsplit(url).scheme
    if scheme not in SCHEMES:
        raise StoreError(
            "RemoteUnsupported", f"checkpoint.remote must use one of the schemes {', '.join(SCHEMES)}, not {scheme}"
        )
    prefer_bundled_remote()
    with _convert_errors(url):
        if scheme == "file":
            from obstore.store import LocalStore

            return Store(LocalStore(Path(url.removeprefix("file://")).absolute(), mkdir=True), url)
        client, transfer_client = _create_clients(url, _read_credentials(scheme))
        return Store(client, url, transfer_client)


def _read_credentials(scheme: str) -> _Credentials:
    variables = tuple(sorted(item for item in os.environ.items() if item[0].upper().startswith(_SETTINGS)))
    versions = []
    for name, value in variables:
        if name in _CREDENTIAL_FILES:
            with suppress(OSError):
                versions.append(Path(value).stat().st_mtime_ns)
    profile = tuple(_read_aws_profile().items()) if scheme == "s3" else ()
    return _Credentials(variables, tuple(versions), profile)


@lru_cache(maxsize=8)
def _create_clients(url: str, credentials: _Credentials) -> tuple[Any, Any]:
    """Return the clients for small requests and for transfers. Neither asks for a token before its first request."""
    from obstore.store import from_url

    client = dict(_CLIENT_OPTIONS)
    options: dict[str, Any] = {"client_options": client, **dict(credentials.profile)}
    if urlsplit(url).scheme == "s3" and (authorities := os.environ.get("AWS_CA_BUNDLE")):
        client["root_certificate"] = Path(authorities).read_bytes()

    def create() -> tuple[Any, Any]:
        first, second = ({**options, "retry_config": retries} for retries in (_RETRIES, _TRANSFER_RETRIES))
        return from_url(url, **first), from_url(url, **second)

    try:
        return create()
    except Exception as error:
        # obstore 0.11 needs CA certificates to create a store, even if the endpoint uses plain HTTP.
        if "No CA certificates" not in str(error):
            raise
    import certifi  # The bundle has it for images without certificates.

    client["root_certificate"] = Path(certifi.where()).read_bytes()
    return create()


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

    def __init__(self, client: Any, url: str, transfer_client: Any = None) -> None:
        """`transfer_client` sends and receives the parts of large files."""
        self._client = client
        self._transfer_client = transfer_client or client
        self.url = url

    def _request(self, send: Callable[[], T]) -> T:
        """Send a request. obstore repeats it after most errors, but not after a token service's status 400."""
        for pause in _TOKEN_PAUSES:
            try:
                with _convert_errors(self.url):
                    return send()
            except StoreError as error:
                if not _PASSING_TOKEN_ERROR.search(str(error)):
                    raise
            time.sleep(pause * random.SystemRandom().uniform(0.5, 1.5))
        with _convert_errors(self.url):
            return send()

    def _request_file(self, send: Callable[[], T]) -> T | None:
        """Send a request about a file, and return None if that does not exist."""

        def send_if_present() -> T | None:
            with suppress(FileNotFoundError):
                return send()
            return None

        return self._request(send_if_present)

    def list_directories(self, path: str) -> tuple[str, ...]:
        """Return the names of the subdirectories of `path`, which need not exist. Some may be empty."""
        names = self._request(lambda: self._client.list_with_delimiter(path)["common_prefixes"])
        return tuple(name.rpartition("/")[2] for name in names)

    def list_files(self, path: str) -> dict[str, int]:
        """Return all files below `path`, with the times of their upload in nanoseconds."""
        entries = self._request(lambda: self._client.list(path).collect())
        return {entry["path"]: int(entry["last_modified"].timestamp() * 1e9) for entry in entries}

    def list_versions(self) -> Iterator[tuple[str, int, str]]:
        """Yield the path, the size and the ETag of each file, while the listing arrives."""
        with _convert_errors(self.url):
            for page in self._client.list(chunk_size=1000):
                yield from ((entry["path"], entry["size"], entry["e_tag"] or "") for entry in page)

    def read_version(self, path: str, etag: str, start: int, end: int) -> Iterator[bytes]:
        """Stream a range of a file. After a change, the error's cause is PreconditionError or FileNotFoundError."""
        options = {"range": (start, end)} | ({"if_match": etag} if etag else {})
        with _convert_errors(self.url):
            yield from self._transfer_client.get(path, options=options).stream(_CHUNK_BYTES)

    def list_contents(self, path: str) -> dict[str, set[str]]:
        """Return the files in each subdirectory of `path`, from one listing.

        Azure's hierarchical namespace keeps the directories of deleted files, so a request for each would not scale.
        """
        contents: dict[str, set[str]] = {}
        if self.url.startswith("file:"):  # obstore does not list its own unfinished files.
            contents = {name: set() for name in self.list_directories(path)}
        for key in self.list_files(path):
            directory, _, name = key.removeprefix(f"{path}/").partition("/")
            if name:
                contents.setdefault(directory, set()).add(name)
        return contents

    def exists(self, path: str) -> bool:
        """Return whether a file exists."""
        return self.size(path) is not None

    def size(self, path: str) -> int | None:
        """Return the size of a file in bytes, or None if it does not exist."""
        return self._request_file(lambda: int(self._client.head(path)["size"]))

    def get(self, path: str, at_most: int) -> bytes | None:
        """Read a small file. Return None if it does not exist, and empty bytes if it exceeds `at_most` bytes."""

        def send() -> bytes:
            response = self._client.get(path)
            return bytes(response.bytes()) if response.meta["size"] <= at_most else b""

        return self._request_file(send)

    def put(self, path: str, data: bytes) -> None:
        """Write a small file atomically."""
        self._request(lambda: self._client.put(path, data, use_multipart=False))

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
        if (size := self.size(path)) is None:
            return
        starts = range(offset, size, PART_BYTES)
        for chunks in read_in_order(lambda start: self._read_range(path, start, min(start + PART_BYTES, size)), starts):
            yield from chunks

    def _read_range(self, path: str, start: int, end: int) -> list[bytes]:
        """Read a range. obstore resumes it only within `retry_timeout` of its start, which a slow link can exceed."""
        chunks: list[bytes] = []

        def receive() -> None:
            position = start + sum(map(len, chunks))
            with Path(os.devnull).open("wb") as null:
                for chunk in self._transfer_client.get(path, options={"range": (position, end)}).stream(_CHUNK_BYTES):
                    null.write(chunk)  # Hang detection reads the kernel's I/O counters, which omit received data.
                    chunks.append(bytes(chunk))

        while True:
            received = len(chunks)
            try:
                self._request_file(receive)
            except StoreError as error:
                if error.reason not in OUTAGES or len(chunks) == received:
                    raise
            else:
                return chunks

    def write(self, path: str, chunks: Iterable[bytes], size: int = 0) -> None:
        """Stream about `size` bytes into a file, which appears only if all chunks have arrived."""
        part = max(PART_BYTES, size // MAX_PARTS)
        if size <= part:
            with _convert_errors(self.url):
                data = b"".join(chunks)
            self._request(lambda: self._client.put(path, data, use_multipart=False))
            return
        with _convert_errors(self.url):
            self._transfer_client.put(path, iter(chunks), chunk_size=part, max_concurrency=CONCURRENT_PARTS)

    def delete(self, files: Iterable[str]) -> None:
        """Delete files in this order. They need not exist."""
        for file in files:
            self._request_file(partial(self._client.delete, file))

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
        converted = to_store_error(error, url)
        if converted.reason == DENIED:  # The token may have been revoked before its time.
            _create_clients.cache_clear()
        raise converted from error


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
