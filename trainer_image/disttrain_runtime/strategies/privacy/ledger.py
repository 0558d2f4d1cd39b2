"""The file that remembers what was spent: `privacy.json` in the job's directory, with the secret that all noise comes from.

It is written before a step begins, so it never says too little, whoever dies when. It belongs to the newest incarnation that
has opened it: a leftover behind a partition can add nothing, so it can spend nothing that the new group does not know of.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from disttrain_contract.paths import PRIVACY
from disttrain_runtime.checkpoint.durable import replace_file
from disttrain_runtime.checkpoint.fence import FenceHolder, file_lock, make_fenced_error, may_claim
from disttrain_runtime.errors import EntrypointError, StorageError
from disttrain_runtime.strategies.privacy.accountant import SECRET_BYTES, Span, merged, spans_from_json, spans_to_json


@dataclass(frozen=True, slots=True)
class Book:
    """What the file says."""

    secret: bytes
    spans: tuple[Span, ...] = ()
    holder: FenceHolder | None = None
    """Who may add to it."""
    opening: int = 0
    """Another number for each group that has opened it, whoever started that, and also where the file was put back meanwhile."""

    def encode(self) -> bytes:
        """As it is in the file, and on the way to other ranks."""
        holder = asdict(self.holder) if self.holder is not None else None
        spans = spans_to_json(self.spans)
        return json.dumps(
            {"secret": self.secret.hex(), "spans": spans, "holder": holder, "opening": self.opening}
        ).encode()


def decode(data: bytes) -> Book:
    """The inverse. Raises ValueError, KeyError or TypeError."""
    raw = json.loads(data)
    secret = bytes.fromhex(raw["secret"])
    if len(secret) != SECRET_BYTES:
        raise ValueError("the secret has a wrong length")
    holder = FenceHolder(**raw["holder"]) if raw["holder"] is not None else None
    return Book(secret, spans_from_json(raw["spans"]), holder, int(raw["opening"]))


class Ledger:
    """Rank 0's hold of the file."""

    def __init__(self, job_dir: Path, holder: FenceHolder) -> None:
        self._path, self._lock, self._holder = job_dir / PRIVACY, job_dir / f"{PRIVACY}.lock", holder

    def open(self, step: int) -> Book:
        """Become the holder. Gives what was spent so far; a new secret when nothing was. `step`: how far the model has been trained.

        Raises FencedError when a newer incarnation holds it.
        """
        with self._locked():
            book = self._read()
            if book is not None and not may_claim(book.holder, self._holder):
                raise make_fenced_error(self._holder, book.holder)
            if book is None and step > 0:
                raise EntrypointError(
                    f"the model was trained for {step} steps, and there is no {self._path} to say what they have spent: "
                    "a run with strategy.privacy cannot go on from one without. Give the job another name, or put the file back"
                )
            book = book or Book(secrets.token_bytes(SECRET_BYTES))
            book = replace(book, holder=self._holder, opening=secrets.randbits(62))
            self._write(book)
            return book

    def add(self, span: Span) -> None:
        """Durable when this returns. Raises FencedError when another incarnation has opened it since."""
        with self._locked():
            book = self._read()
            if book is None:
                raise StorageError(f"{self._path} has vanished: without it nobody knows what was spent")
            if book.holder != self._holder:
                raise make_fenced_error(self._holder, book.holder)
            self._write(replace(book, spans=merged([*book.spans, span])))

    def _read(self) -> Book | None:
        try:
            return decode(self._path.read_bytes())
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            raise StorageError(f"{self._path} cannot be read ({error}): put a good copy of it back") from error

    def _write(self, book: Book) -> None:
        replace_file(self._path, book.encode(), mode=0o600)  # who knows the secret can take the noise away

    @contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            with file_lock(self._lock, mode=0o600):
                yield
        except OSError as error:
            raise StorageError(f"{self._path} cannot be used ({error.strerror or error}): check the volume") from error
