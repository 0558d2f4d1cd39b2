"""`SetUpFiles`: records with each state what training has made of the files that a set-up may reset or remove.

    Path("history.json").write_text("[]")
    for epoch in range(10):
        ...  # Reads the list, adds an entry and writes it again.

The last version of such a file also has the entries of lost steps. That is harmless if training only overwrites the
file, so its contents are recorded only if training reads it.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import xxhash

from disttrain_contract.credentials import find_credential_in_file
from disttrain_runtime.instrumentation.files import journal, rewind
from disttrain_runtime.instrumentation.files.backups import SMALL_BYTES, locate_replaced
from disttrain_runtime.instrumentation.files.history import MAX_PATHS
from disttrain_runtime.instrumentation.files.reading import open_beside_locks

_MAX_FILES = 32
_MAX_BYTES = 256 * 1024
"""The limit for the contents of all files, which each snapshot copies."""

Records = dict[str, tuple[str, str | None]]
"""The version and the contents of each file, or an empty version and a digest if it is as the set-up has left it."""


class SetUpFiles:
    """The last files that the set-ups of one rank have written, or that its training has written and read back."""

    def __init__(self) -> None:
        self._initial: dict[str, str | None] = {}
        """A digest of each small file as the set-up has left it, unless training had changed it before a restart."""
        self._names: set[str] = set()
        self._written: set[str] = set()
        self._written_in_step: set[str] = set()
        self._read: dict[str, None] = {}

    def begin_training(self, written: Iterable[str], restored: Records | None) -> None:
        """Follow the files that the latest set-up has written, given the records of the restored state, if any."""
        for path in [*dict.fromkeys([*self._initial, *written])][-_MAX_FILES:]:
            if restored is not None:
                is_unchanged = path in restored and not restored[path][0]
                self._initial[path] = _read_digest(path) if is_unchanged else None
            elif path not in self._initial:
                self._initial[path] = _read_digest(path)
        self._initial = dict([*self._initial.items()][-_MAX_FILES:])
        self._read |= {path: None for path, (version, _) in (restored or {}).items() if version}
        self._names.update(Path(path).name for path in self._initial)

    def note_write(self, path: str) -> None:
        """Note that training replaces a file."""
        self._written_in_step.add(path)
        if len(self._written) < MAX_PATHS:
            self._written.add(path)
            self._names.add(Path(path).name)

    def end_step(self) -> None:
        """Count the files of the last step as the output of an earlier one."""
        self._written_in_step.clear()

    def may_contain(self, file: object) -> bool:
        """Return whether `note_read` wants to know about a file. This is cheap enough for each sample of a dataset."""
        return isinstance(file, str | os.PathLike) and os.fsdecode(file).rpartition(os.sep)[2] in self._names

    def note_read(self, path: str) -> None:
        """Note that training reads a file. A step that copies its own save does not depend on an earlier version."""
        is_earlier = (path in self._initial or path in self._written) and path not in self._written_in_step
        if is_earlier and len(self._read) < _MAX_FILES:
            self._read[path] = None

    def capture(self, logs: Collection[str]) -> Records:
        """Return the records for a state, which has the ends of `logs` itself."""
        found: Records = {}
        room = _MAX_BYTES
        for path, initial in (dict(self._read) | self._initial).items():
            if path in logs or not (version := journal.read_version(path)):
                continue
            if initial is not None and _read_digest(path) == initial:
                found[path] = "", initial
            elif path in self._read:
                found[path] = version, None
                with suppress(OSError):
                    if (size := Path(path).stat().st_size) <= room:
                        found[path] = version, _encode_contents(_read_bytes(path))
                        room -= size
        return found


@lru_cache(maxsize=_MAX_FILES)  # Most snapshots find the same contents again.
def _encode_contents(contents: bytes) -> str | None:
    """Return None for a file with a credential, such as a renewed token, which must not reach a checkpoint."""
    return None if find_credential_in_file(contents.decode("latin-1")) else base64.b64encode(contents).decode()


def _read_digest(path: str) -> str | None:
    """The time of a file would not show a write through a memory map."""
    with suppress(OSError):
        if Path(path).is_file() and Path(path).stat().st_size <= SMALL_BYTES:
            return xxhash.xxh3_64_hexdigest(_read_bytes(path))
    return None


def _read_bytes(path: str) -> bytes:
    with open_beside_locks(path) as file:
        return file.readall()


def restore_contents(path: str, version: str, contents: str | None) -> bool:
    """Return a file that has its last version again to its record, and return whether that was possible."""
    if contents is None:
        return version == journal.read_version(path)
    if version:
        rewind.replace_contents(path, base64.b64decode(contents))
    elif (displaced := locate_replaced(path)).exists():  # The repeated set-up has written this one.
        rewind.replace_contents(path, displaced.read_bytes())
    elif contents == xxhash.xxh3_64_hexdigest(b""):
        rewind.replace_contents(path, b"")
    return True
