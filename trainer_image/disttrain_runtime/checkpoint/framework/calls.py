"""Decides which checkpoint directory belongs to which call of `train()` or `fit()`. Does no I/O.

The position of a call in the script does not identify it, because a restarted script may skip the folds that it has
finished. Its output directory does not either, because calls may share one, and its name may contain the time. So a
call is recognized by what it trains, and identical calls are told apart by their order.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass

from disttrain_contract.decode import build, parse_object
from disttrain_contract.paths import CALL_PREFIX
from disttrain_runtime.rank.identity import join_stable_arguments
from disttrain_runtime.serialization.digests import summarize_names


@dataclass(frozen=True, slots=True, kw_only=True)
class CallIdentity:
    """What a call trains. `model` must be the same in every process that runs the script."""

    framework: str
    model: str
    """A hash of whatever must match for a checkpoint to be loadable, such as the names and shapes of the weights."""
    settings: Mapping[str, str]
    """The hyperparameters, from `flatten_settings`. They should not depend on the rank, the time or any path."""
    output_dir: str
    data: int = 0
    """A fingerprint of the training data. It may differ between ranks, and in a script that shuffles without a seed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CallRecord:
    """The contents of call.json, in the directory of a call and in each of its checkpoints."""

    identity: CallIdentity
    position: int
    """The number of the call in the process that wrote the record, from 1."""
    program: str = ""
    """A hash of that process's arguments, because a shell line may run several scripts, or one for each fold."""
    program_without_times: str = ""
    """The result of `hash_without_times` for the same arguments."""
    job_uid: str
    incarnation: int = 0
    """The incarnation in which the record was written."""
    start: str | None = None
    """The checkpoint that the script named when the call first began, which the call therefore has not written."""
    is_finished: bool = False


def hash_description(description: object) -> str:
    """Return a short hash of a JSON value. Other objects count by their type, because a repr may hold an address."""
    text = json.dumps(description, sort_keys=True, skipkeys=True, default=lambda value: type(value).__qualname__)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def flatten_settings(settings: Mapping[str, object], prefix: str = "") -> dict[str, str]:
    """Return nested settings by their dotted names. Anything but a number is hashed, because it may be a secret."""
    flat: dict[str, str] = {}
    for name, value in settings.items():
        if isinstance(value, Mapping):
            flat |= flatten_settings(value, f"{prefix}{name}.")
        else:
            flat[f"{prefix}{name}"] = str(value) if isinstance(value, int | float | None) else hash_description(value)
    return flat


def list_changed_settings(old: CallIdentity, new: CallIdentity) -> list[str]:
    """Return the names of the settings that differ."""
    return sorted(name for name in {*old.settings, *new.settings} if old.settings.get(name) != new.settings.get(name))


def describe_other_call(record: CallRecord, call: CallRecord) -> str:
    """Return why `call` does not continue the call of `record`."""
    old = record.identity
    new = call.identity
    is_changed = {
        "the model": (old.framework, old.model) != (new.framework, new.model),
        "the script's arguments": record.program != call.program,
        "its position in the script": record.position != call.position,
        "the data": old.data != new.data,
        "the output directory": old.output_dir != new.output_dir,
    }
    names = summarize_names([*list_changed_settings(old, new), *(name for name in is_changed if is_changed[name])])
    return f"it belongs to {'a finished' if record.is_finished else 'another'} training call, which differs in {names}"


def hash_without_times(arguments: Sequence[str]) -> str:
    """Return a hash of a script's arguments without their dates, times and ranks, which may change in a restart."""
    return hash_description(join_stable_arguments(arguments))


def find_used_directories(first_call: CallRecord, records: Mapping[str, CallRecord]) -> frozenset[str]:
    """Return the directories of the programs that the command has run before the one that makes `first_call`.

    Those programs may differ from this one only in a variable or a file. A restart would have a new incarnation.
    """
    return frozenset(
        name
        for name, record in records.items()
        if (record.job_uid, record.incarnation) == (first_call.job_uid, first_call.incarnation)
        and (
            record.is_finished
            or record.program != first_call.program
            or record.identity.settings != first_call.identity.settings
        )
    )


def rate_match(record: CallRecord, call: CallRecord, *, allow_changes: bool) -> int:
    """Return how well a record fits a call, from 0 (it is of another call) to 4.

    Args:
        record: A record from the volume or from remote storage.
        call: The call that begins.
        allow_changes: Whether a call of an earlier job is continued with other settings (`resume: Always`).
    """
    old = record.identity
    new = call.identity
    if (old, record.program) == (new, call.program):
        return 4
    if (old.framework, old.model, record.position) != (new.framework, new.model, call.position):
        return 0
    # Other data means another fold, or a fingerprint that changes in each run, which must not cost an unfinished call.
    if record.is_finished and old.data != new.data:
        return 0
    # If the recorded call has finished, the script may have skipped it, and this one may be the next fold.
    # With other arguments, it may be an earlier fold of the shell line that has failed.
    is_same_program = record.program_without_times == call.program_without_times
    if is_same_program and not record.is_finished:
        if old.settings == new.settings:
            return 3
        if record.job_uid == call.job_uid:  # The same code has generated another value, such as the name of the run.
            return 2
    return 1 if allow_changes and record.job_uid != call.job_uid else 0


def choose_directories(
    calls: Sequence[CallRecord], records: Mapping[str, CallRecord], *, allow_changes: bool, used: Collection[str] = ()
) -> list[str]:
    """Return the directory for each of this process's `calls`. Those in `used` belong to other programs."""
    taken = list(used)
    for call in calls:
        ratings = {n: rate_match(r, call, allow_changes=allow_changes) for n, r in records.items() if n not in taken}
        matches = sorted((name for name in ratings if ratings[name]), key=lambda name: (-ratings[name], name))
        names = (f"{CALL_PREFIX}{number:04d}" for number in itertools.count(call.position))
        taken.append(matches[0] if matches else next(n for n in names if n not in records and n not in taken))
    return taken[len(used) :]


def encode_call(record: CallRecord) -> bytes:
    """Return the contents of call.json."""
    return json.dumps(asdict(record), indent=1).encode() + b"\n"


def decode_call(data: bytes) -> CallRecord | None:
    """Parse the contents of call.json. Return None if they are damaged."""
    try:
        return build(CallRecord, parse_object(data))
    except ValueError:
        return None
