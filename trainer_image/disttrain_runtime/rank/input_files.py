"""Digests of the files from which a script takes its settings, which tell an edit from a value that it has drawn.

    rate = yaml.safe_load(open("/config/train.yaml"))["rate"]  # Another value in a restart is an edit of that file.
    rate = study.ask().suggest_float("rate", 1e-5, 1e-2)  # Another value in a restart is another trial.

The inputs are the user's modules and the small configuration files that the set-up reads. A file that the program
writes itself is none, because it changes without an edit.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

import xxhash

from disttrain_contract import env
from disttrain_runtime.rank import script_files
from disttrain_runtime.system.procfs import read_start_time
from disttrain_runtime.system.user_code import is_installed_file

RECENT = "recent "
"""Precedes the digest of a file that has changed since the command began, so that the command may have written it."""
MIXED = "mixed"
"""Replaces the digest of a file in which the ranks differ, as they do while a ConfigMap reaches the nodes."""
_SUFFIXES = frozenset({".cfg", ".conf", ".env", ".gin", ".ini", ".json", ".py", ".toml", ".txt", ".yaml", ".yml", ""})
_NUMBER = re.compile(rb"\s*[-+]?\d*\.?\d+(e[-+]?\d+)?\s*", re.IGNORECASE)
_MAX_FILES = 128
"""The set-up may scan a dataset, which usually follows its configuration."""
_MAX_BYTES = 256 * 1024
_CLOCK_TICK = 0.02
"""The times of files and of processes are both rounded down."""

_read: dict[str, tuple[str, str]] = {}
"""The real path and the digest of each file that the set-up has read. The digest is empty if it is no configuration."""
_modules: dict[str, str] = {}


def may_be_settings(file: object) -> bool:
    """Return whether `note_read` wants to know about a file. This is cheap enough for a scan of a dataset."""
    if len(_read) >= _MAX_FILES or not isinstance(file, str | os.PathLike):
        return False
    path = os.fsdecode(file)
    return Path(path).suffix.lower() in _SUFFIXES and not is_installed_file(path)


def note_read(file: str | os.PathLike[str], real_path: str) -> None:
    """Record the contents of a file that the set-up is about to read for the first time."""
    with suppress(OSError):
        # The real path of a file in a ConfigMap changes with each edit.
        name = _name_file(os.fsdecode(file))
        if name not in _read:
            _read[name] = real_path, _digest_settings(Path(real_path))


def describe_inputs(modules: Iterable[str]) -> dict[str, str]:
    """Return the digest of each input by its path, given the files of the user's modules."""
    inputs = {}
    for path in modules:
        with suppress(OSError):
            if (name := _name_file(path)) not in _modules:
                _modules[name] = _digest_module(Path(path))
            inputs[name] = _modules[name]
    is_first_rank = os.environ.get("RANK", "0") == "0"  # Its list counts, so no other needs to ask the volume.
    for name, (real_path, digest) in list(_read.items()):
        if digest and not (is_first_rank and script_files.current.may_be_own(real_path)):
            inputs.setdefault(name, digest)
    return inputs


def list_edited_files(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Return the files that someone has changed between two results of `describe_inputs`."""
    known = (name for name in new if name in old and not new[name].startswith(RECENT))
    return sorted(name for name in known if new[name] != old[name].removeprefix(RECENT))


def _name_file(path: str) -> str:
    """Return an absolute path without the job's directory, which may differ between the pods of a local run."""
    return str(Path(path).absolute()).removeprefix(os.environ.get(env.JOB_DIR, "") + os.sep)


def _digest_settings(path: Path) -> str:
    status = path.stat()
    if not stat.S_ISREG(status.st_mode) or status.st_size > _MAX_BYTES:
        return ""
    data = path.read_bytes()
    if not path.suffix and not _NUMBER.fullmatch(data[:64]):  # A key of a ConfigMap may hold a rate or a token.
        return ""
    digest = xxhash.xxh3_64_hexdigest(data)
    if _is_recent(path) and os.access(path, os.W_OK):
        return RECENT + digest
    return digest


def _digest_module(path: Path) -> str:
    if _is_recent(path):  # The process may have imported the earlier version, so the next start counts it as edited.
        return RECENT
    return xxhash.xxh3_64_hexdigest(path.read_bytes())


def _is_recent(path: Path) -> bool:
    return path.stat().st_mtime > _find_command_start() - _CLOCK_TICK


@cache
def _find_command_start() -> float:
    """Return when the agent has started this process, or the shell that has started it. Each gets a new session."""
    return read_start_time(os.getsid(0)) or read_start_time(os.getpid())
