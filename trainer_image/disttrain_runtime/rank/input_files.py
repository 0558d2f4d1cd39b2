"""The numbers in the files from which a script takes its settings, which tell an edit from a value that it has drawn.

    rate = yaml.safe_load(open("/config/train.yaml"))["rate"]  # Another value in a restart stands in that file.
    rate = study.ask().suggest_float("rate", 1e-5, 1e-2)  # Another value in a restart is another trial.

The inputs are the user's modules and the small configuration files that the set-up reads. Only their floating-point
literals are recorded, because the record reaches checkpoints and buckets, where a plain digest would give away a
password. A digest under the job's secret shows other edits, but only to the same job.
"""

from __future__ import annotations

import json
import math
import os
import re
import stat
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from disttrain_contract import env
from disttrain_runtime.rank import script_files
from disttrain_runtime.system.hashing import hash_with_secret
from disttrain_runtime.system.procfs import read_start_time
from disttrain_runtime.system.user_code import is_installed_file

_SUFFIXES = frozenset({".cfg", ".conf", ".env", ".gin", ".ini", ".json", ".py", ".toml", ".txt", ".yaml", ".yml", ""})
_FLOAT = re.compile(r"(?<![\w.])(?:(?:\d+\.\d*|\.\d+)(?:e[-+]?\d+)?|\d+e[-+]?\d+)(?![\w.])", re.IGNORECASE | re.ASCII)
_CREDENTIAL = r"(?:secret|passw|passphrase|credential|token(?!iz)|key(?![a-z]))"
_CREDENTIAL_PATH = re.compile(rf"/\.?secrets?/|{_CREDENTIAL}[^/]*$", re.IGNORECASE)
_COMMENT_OR_CREDENTIAL = re.compile(rf"""#.*|{_CREDENTIAL}\w{{0,20}}["']? {{0,20}}[:=] *[^\s,]*""", re.IGNORECASE)
_MAX_FILES = 128
"""The set-up may scan a dataset, which usually follows its configuration."""
_MAX_BYTES = 256 * 1024
_MAX_FILE_NUMBERS = 256
_MAX_NUMBERS = 2048
"""Every snapshot carries the numbers of all files."""
_CLOCK_TICK = 0.02
"""The times of files and of processes are both rounded down."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InputFile:
    """A module or a configuration file, as one start of the script has found it.

    Attributes:
        numbers: The result of `list_numbers`.
        words: For a configuration file, a name for the job's secret, a slash, and a digest under that secret. Comments,
            credentials and layout do not count.
        is_own: Whether the job itself may have written these contents.
        is_recent: Whether the file has changed since the process began, which may therefore have used other contents.
        is_mixed: Whether the ranks have read different numbers, as they do while a ConfigMap reaches the nodes.
    """

    numbers: str
    words: str = ""
    is_own: bool = False
    is_recent: bool = False
    is_mixed: bool = False


Inputs = Mapping[str, InputFile]
"""The inputs of a script by their paths."""

_found: dict[str, tuple[str, InputFile | None]] = {}
"""The real path and the description of each file that has been looked at. None means that it is no input."""
_read: set[str] = set()
"""The names in `_found` that the set-up has opened."""


def list_numbers(text: str) -> str:
    """Return the floating-point literals outside comments and credentials, sorted, unsigned and separated by spaces."""
    numbers = map(float, _FLOAT.findall(_COMMENT_OR_CREDENTIAL.sub("", text)))
    return " ".join(map(repr, sorted(filter(math.isfinite, numbers))))


def list_changed_files(old: Inputs, new: Inputs) -> list[str]:
    """Return the files in which someone other than the job has changed a number."""
    return sorted(name for name in new.keys() & old if new[name].numbers != old[name].numbers and not new[name].is_own)


def list_edited_configurations(old: Inputs, new: Inputs) -> list[str]:
    """Return the configuration files that someone other than the job has changed in any way."""
    known = (
        name for name in new.keys() & old if old[name].words.partition("/")[0] == new[name].words.partition("/")[0]
    )
    return sorted(name for name in known if new[name].words != old[name].words and not new[name].is_own)


def explain_settings(
    old_settings: Mapping[str, str], new_settings: Mapping[str, str], old: Inputs, new: Inputs
) -> list[str]:
    """Return the files whose edits explain all differences between two results of `read_hyperparameters`.

    The result is empty if no setting differs, or if no file explains one that does.
    """
    if old_settings.keys() != new_settings.keys():
        return []
    changed = list_changed_files(old, new)
    files: set[str] = set()
    for before, after in set(_list_changes(old_settings, new_settings)):
        found = [name for name in changed if _explains(old[name], new[name], before, after)]
        if not found:
            return []
        files.update(found)
    return sorted(files)


def _list_changes(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[tuple[object, object]]:
    for name in new:
        if old[name] == new[name]:
            continue
        before, after = json.loads(old[name]), json.loads(new[name])
        if isinstance(before, list) and isinstance(after, list):  # The betas of Adam are a pair.
            yield from (pair for pair in zip(before, after, strict=True) if pair[0] != pair[1])
        else:
            yield old[name], new[name]


def _explains(old: InputFile, new: InputFile, before: object, after: object) -> bool:
    try:
        before, after = float(str(before)), float(str(after))
    except ValueError:  # No number explains a flag.
        return False
    old_numbers, new_numbers = (Counter(map(float, each.numbers.split())) for each in (old, new))
    removed = [number for number in old_numbers - new_numbers if number]
    for added in new_numbers - old_numbers:
        if math.isclose(added, after, rel_tol=1e-6):  # A rate in a tensor has single precision.
            return True
        # The script may scale the number by the batch size or the number of ranks.
        if before and any(math.isclose(added / number, after / before, rel_tol=1e-6) for number in removed):
            return True
    return False


def may_be_settings(file: object) -> bool:
    """Return whether `note_read` wants to know about a file. This is cheap enough for a scan of a dataset."""
    if len(_read) >= _MAX_FILES or not isinstance(file, str | os.PathLike):
        return False
    path = os.fsdecode(file)
    return Path(path).suffix.lower() in _SUFFIXES and not is_installed_file(path)


def note_read(file: str | os.PathLike[str], real_path: str) -> None:
    """Record the numbers in a file that the set-up is about to read for the first time."""
    with suppress(OSError):
        _read.add(_inspect(os.fsdecode(file), real_path))


def describe_inputs(modules: Iterable[str]) -> dict[str, InputFile]:
    """Return the inputs by their paths, given the files of the user's modules."""
    names = set(_read)
    for path in modules:
        with suppress(OSError):
            names.add(_inspect(path, os.path.realpath(path)))
    files = {name: file for name in names if (file := _found[name][1]) is not None}
    is_first_rank = os.environ.get("RANK", "0") == "0"  # It tells the others, so they need not ask the volume.
    inputs = {}
    room = _MAX_NUMBERS
    for name, file in sorted(files.items(), key=lambda item: (len(item[1].numbers), item[0])):
        room -= len(file.numbers.split())
        if room < 0:
            break
        inputs[name] = file
        if is_first_rank and (file.numbers or file.words) and script_files.current.may_be_own(_found[name][0]):
            inputs[name] = replace(file, is_own=True)
    return inputs


def _inspect(file: str, real_path: str) -> str:
    """Add a file to `_found` unless it is there, and return its name."""
    path = Path(file).absolute()
    # The real path of a file in a ConfigMap changes with each edit, and the pods of a local run have their own folders.
    name = str(path).removeprefix(os.environ.get(env.JOB_DIR, "") + os.sep)
    if name not in _found:
        _found[name] = real_path, _describe_file(path, Path(real_path))
    return name


def _describe_file(path: Path, real_path: Path) -> InputFile | None:
    mounts = map(os.path.realpath, json.loads(os.environ.get(env.NO_EDIT_MOUNTS, "[]")))
    if _CREDENTIAL_PATH.search(str(path)) or any(map(real_path.is_relative_to, mounts)):
        return None
    status = real_path.stat()
    if not stat.S_ISREG(status.st_mode) or status.st_size > _MAX_BYTES:
        return None
    text = real_path.read_text("ascii", errors="replace")
    numbers = list_numbers(text)
    if len(numbers.split()) > _MAX_FILE_NUMBERS:  # This is data.
        return None
    if not path.suffix and not _FLOAT.fullmatch(text.strip()):  # A key of a ConfigMap may hold a rate or a token.
        return None
    # Unlike the time of the last write, this also moves when a command copies, renames or links an older file.
    changed_at = max(real_path.stat().st_ctime, path.lstat().st_ctime)
    process_start = read_start_time(os.getpid())
    command_start = float(os.environ.get(env.COMMAND_START, process_start))
    is_writable = not os.statvfs(real_path).f_flag & os.ST_RDONLY
    words = " ".join(_COMMENT_OR_CREDENTIAL.sub("", text).split())
    return InputFile(
        numbers=numbers,
        words="" if path.suffix == ".py" else f"{hash_with_secret('')[:4]}/{hash_with_secret(words)[:8]}",
        is_own=is_writable and changed_at > command_start - _CLOCK_TICK,
        is_recent=changed_at > process_start + _CLOCK_TICK,
    )
