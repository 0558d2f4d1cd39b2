"""The privacy ledger: `privacy.json` in the job's directory, which holds the job's secret and all releases so far.

Rank 0 records a release before it begins, so the ledger never understates the spent budget, whenever a process dies.
The file is fenced: only the newest incarnation that opened it may write. A stale rank behind a network partition
therefore cannot spend budget that the new group does not know about.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from disttrain_contract.formats import encode_versioned, parse_versioned
from disttrain_contract.paths import PRIVACY
from disttrain_runtime.checkpoint.fence import FenceHolder, make_fenced_error, may_claim
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.errors import EntrypointError, StorageError
from disttrain_runtime.system.durable import replace_file
from disttrain_runtime.task.strategies.privacy.accountant import Span, merge_spans
from disttrain_runtime.task.strategies.privacy.keys import SECRET_BYTES

_FILE_MODE = 0o600
"""Anyone who can read the secret can subtract the noise."""


@dataclass(frozen=True, slots=True)
class LedgerState:
    """The contents of the ledger.

    Attributes:
        secret: Random bytes from which all samples and all noise are derived.
        spans: The releases that were made or reserved.
        holder: The incarnation that may write.
        opening: A random number that is drawn each time the ledger is opened. Unlike a counter, it does not repeat if
            the file is restored from a backup.
        renewal: A random number that changes with the secret, or 0 for the first secret.
    """

    secret: bytes
    spans: tuple[Span, ...] = ()
    holder: FenceHolder | None = None
    opening: int = 0
    renewal: int = 0

    def encode(self) -> bytes:
        """Serialize to JSON, for the file and for the other ranks."""
        return encode_versioned({**asdict(self), "secret": self.secret.hex()})

    @classmethod
    def decode(cls, data: bytes) -> LedgerState:
        """Parse the output of `encode`. Malformed data raises ValueError, KeyError or TypeError."""
        raw = parse_versioned(data)
        secret = bytes.fromhex(raw["secret"])
        if len(secret) != SECRET_BYTES:
            raise ValueError(f"the secret has {len(secret)} bytes instead of {SECRET_BYTES}")
        holder = FenceHolder(**raw["holder"]) if raw["holder"] is not None else None
        spans = tuple(Span(**span) for span in raw["spans"])
        return cls(secret, spans, holder, int(raw["opening"]), int(raw.get("renewal", 0)))  # 0.6 stores no renewal.


class Ledger:
    """Rank 0's access to the ledger file, on behalf of one incarnation."""

    def __init__(self, job_dir: Path, holder: FenceHolder) -> None:
        self._path = job_dir / PRIVACY
        self._lock_path = job_dir / f"{PRIVACY}.lock"
        self._holder = holder

    def open(self, step: int) -> LedgerState:
        """Claim the ledger and return its contents. A job that starts from step 0 without one gets a new secret.

        Args:
            step: Number of steps that the model has been trained for.

        Raises:
            FencedError: A newer incarnation holds the ledger.
            EntrypointError: The model has been trained, but there is no ledger.
            StorageError: The file is damaged or the volume is unavailable.
        """
        with self._lock():
            state = self._read()
            if state is not None and not may_claim(state.holder, self._holder):
                raise make_fenced_error(self._holder, state.holder)
            if state is None and step > 0:
                raise EntrypointError(
                    f"The model was trained up to step {step}, but {self._path} is missing, so the privacy budget it "
                    "has spent is unknown. Restore the file, or give the job another name."
                )
            state = state or LedgerState(secrets.token_bytes(SECRET_BYTES))
            state = replace(state, holder=self._holder, opening=secrets.randbits(62))
            self._write(state)
            return state

    def add(self, span: Span) -> None:
        """Record releases. They are durable when this returns.

        Raises:
            FencedError: Another incarnation has opened the ledger in the meantime.
            StorageError: The file is missing or damaged, or the volume is unavailable.
        """
        with self._lock():
            state = self._read_held()
            self._write(replace(state, spans=merge_spans([*state.spans, span])))

    def renew_secret(self) -> None:
        """Replace the secret, so that the noise of the releases so far cannot be drawn again. Raises like `add`."""
        with self._lock():
            secret = secrets.token_bytes(SECRET_BYTES)
            self._write(replace(self._read_held(), secret=secret, renewal=1 + secrets.randbits(62)))

    def _read_held(self) -> LedgerState:
        state = self._read()
        if state is None:
            raise StorageError(f"{self._path} has disappeared, so the spent privacy budget is unknown. Restore it.")
        if state.holder != self._holder:
            raise make_fenced_error(self._holder, state.holder)
        return state

    def _read(self) -> LedgerState | None:
        try:
            return LedgerState.decode(self._path.read_bytes())
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            raise StorageError(f"{self._path} cannot be read ({error}). Restore it from a backup.") from error

    def _write(self, state: LedgerState) -> None:
        replace_file(self._path, state.encode(), mode=_FILE_MODE)

    @contextmanager
    def _lock(self) -> Iterator[None]:
        try:
            with file_lock(self._lock_path, mode=_FILE_MODE):
                yield
        except OSError as error:
            raise StorageError(f"{self._path} cannot be used ({error.strerror or error}). Check the volume.") from error
