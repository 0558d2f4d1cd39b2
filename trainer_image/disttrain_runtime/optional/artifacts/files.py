"""The listing of an input, the errors of a transfer, and the threads that carry one out."""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import NamedTuple, TypeVar

from disttrain_contract.artifacts import Artifact
from disttrain_contract.sizes import format_size

T = TypeVar("T")

MAX_FILES = 1_000_000
PROGRESS_SECONDS = 5.0
"""Each report of the progress is a line in the log and a write of the job's status."""


class TransferError(Exception):
    """A transfer has failed. The message has the cause and the fix, and `reason` is that of a `StoreError` or empty."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class RemoteFile(NamedTuple):
    """One file of an input. `version` is an ETag or, on the Hub, the SHA-256 digest or the ID of the git blob."""

    path: str
    size: int
    version: str


@dataclass(frozen=True, slots=True)
class Listing:
    """One version of an input. Only the Hub has a `commit`."""

    files: Sequence[RemoteFile]
    commit: str = ""

    def encode(self) -> str:
        """Return the listing as JSON."""
        return json.dumps({"files": self.files, "commit": self.commit})

    @classmethod
    def decode(cls, text: str) -> Listing:
        """Parse the result of `encode`."""
        fields = json.loads(text)
        return cls([RemoteFile(*file) for file in fields["files"]], fields["commit"])

    def compute_digest(self, uri: str) -> str:
        """Return a digest that is equal for equal files. The URI counts, because an ETag need not be a checksum."""
        return hashlib.sha256(json.dumps([uri, self.files]).encode()).hexdigest()


def is_selected(artifact: Artifact, path: str) -> bool:
    """Return whether a file passes `include` and `exclude`, whose patterns are those of `hf download`."""

    def matches(patterns: Sequence[str]) -> bool:
        return any(fnmatchcase(path, f"{pattern}*" if pattern.endswith("/") else pattern) for pattern in patterns)

    return (not artifact.include or matches(artifact.include)) and not matches(artifact.exclude)


def check_paths(paths: Sequence[str]) -> None:
    """Raise TransferError unless all of these files can be created together inside one folder."""
    names = set(paths)
    for path in paths:
        parts = path.split("/")
        if "\0" in path or not {"", ".", ".."}.isdisjoint(parts):
            raise TransferError(f"it has the path {path!r}, which would leave its folder. Rename or exclude that file")
        if parent := next(filter(names.__contains__, ("/".join(parts[:n]) for n in range(1, len(parts)))), None):
            raise TransferError(f"it has {parent!r} as both a file and a folder. Rename or exclude one of them")


def run_in_threads(work: Callable[[T], object], items: Iterable[T], threads: int) -> None:
    """Call `work` for each item. After an error, the running calls finish, and no further one begins."""
    remaining = iter(items)
    lock = threading.Lock()
    errors: list[Exception] = []

    def run() -> None:
        try:
            while not errors:
                with lock:
                    item = next(remaining, None)
                if item is None:
                    return
                work(item)
        except Exception as error:
            errors.append(error)

    with ThreadPoolExecutor(threads) as pool:
        for _ in range(threads):
            pool.submit(run)
    if errors:
        raise errors[0]


class ProgressCounter:
    """Counts the bytes of all threads, and passes a text such as "1.2 GiB of 4 GiB" to `report` now and then."""

    def __init__(self, report: Callable[[str], None], total: int, done: int = 0) -> None:
        self._report = report
        self._total = total
        self._done = done
        self._due = 0.0
        self._lock = threading.Lock()
        self.add(0)

    def add(self, size: int) -> None:
        """Count further bytes."""
        with self._lock:
            self._done += size
            if time.monotonic() >= self._due:
                self._due = time.monotonic() + PROGRESS_SECONDS
                self._report(f"{format_size(min(self._done, self._total))} of {format_size(self._total)}")
