"""The privacy ledger: `privacy.json` in the job's directory, which holds all releases so far, and no secret.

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


@dataclass(frozen=True, slots=True)
class LedgerState:
    """The contents of the ledger.

    Attributes:
        nonce: Random bytes. The samples and the noise depend on them, and on a secret that is in no file.
        spans: The releases that were made or reserved.
        holder: The incarnation that may write.
        opening: A random number that is drawn each time the ledger is opened. Unlike a counter, it does not repeat if
            the file is restored from a backup.
    """

    nonce: bytes
    spans: tuple[Span, ...] = ()
    holder: FenceHolder | None = None
    opening: int = 0

    def encode(self) -> bytes:
        """Serialize to JSON, for the file and for the other ranks."""
        return encode_versioned({**asdict(self), "nonce": self.nonce.hex()}, version=2)

    @classmethod
    def decode(cls, data: bytes) -> LedgerState:
        """Parse the output of `encode`. Malformed data raises ValueError, KeyError or TypeError."""
        raw = parse_versioned(data)
        # 0.7.0 and earlier have stored the secret itself. It must neither be used again nor be written back.
        nonce = secrets.token_bytes(SECRET_BYTES) if "secret" in raw else bytes.fromhex(raw["nonce"])
        if len(nonce) != SECRET_BYTES:
            raise ValueError(f"the nonce has {len(nonce)} bytes instead of {SECRET_BYTES}")
        holder = FenceHolder(**raw["holder"]) if raw["holder"] is not None else None
        spans = tuple(Span(**span) for span in raw["spans"])
        return cls(nonce, spans, holder, int(raw["opening"]))


class Ledger:
    """Rank 0's access to the ledger file, on behalf of one incarnation."""

    def __init__(self, job_dir: Path, holder: FenceHolder) -> None:
        self._path = job_dir / PRIVACY
        self._lock_path = job_dir / f"{PRIVACY}.lock"
        self._holder = holder

    def open(self, step: int) -> LedgerState:
        """Claim the ledger and return its contents. A job that starts from step 0 without one gets a new nonce.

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
        """Replace the nonce, so that not even the job's secret gives the noise so far again. Raises like `add`."""
        with self._lock():
            self._write(replace(self._read_held(), nonce=secrets.token_bytes(SECRET_BYTES)))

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
