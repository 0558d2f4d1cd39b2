"""Classifies the files of a job's directory by their relative paths."""

from __future__ import annotations

import re

from disttrain_contract import paths
from disttrain_runtime.checkpoint.script_record import SCRIPT_RECORD
from disttrain_runtime.instrumentation.files.journal import is_log_or_cache

ARCHIVE = f"{paths.PREVIOUS_RUNS}/files-before"
"""The start of the folders with the files of an earlier run, or of an incomplete save."""
STAGE = r"(?P<stage>stages/[^/]+/|)"
_RECORD = re.compile(
    rf"({paths.LOGS}|{paths.PREVIOUS_RUNS})/.*|{STAGE}({paths.TENSORBOARD}/.*"
    rf"|{paths.CHECKPOINTS}/({paths.CALL_PREFIX}\d+|rejected)/[^/]+)"
)
_POD_LOG = re.compile(rf"{paths.LOGS}/(start-\d+|{paths.AGENT_LOGS})/.*")
_SAVE_RECORD = re.compile(rf"{paths.LOGS}/{paths.SAVE_RECORDS}/[^/]+/.*")
_JOURNAL = re.compile(rf"{paths.LOGS}/{paths.SAVE_RECORDS}/files/rank-\d+\.jsonl")
SCRIPT_RECORDS = re.compile(rf"{STAGE}{paths.CHECKPOINTS}/{paths.CALL_PREFIX}\d+/{re.escape(SCRIPT_RECORD)}")


def is_record(name: str) -> bool:
    """Return whether the runtime writes this file by itself."""
    return _RECORD.fullmatch(name) is not None


def is_run_state(name: str) -> bool:
    """Return whether this is a record that belongs to the checkpoints of a run, and is archived with them."""
    return is_record(name) and not name.startswith((f"{paths.LOGS}/", f"{paths.PREVIOUS_RUNS}/"))


def is_pod_log(name: str) -> bool:
    """Return whether this is the output of a rank or an agent."""
    return _POD_LOG.fullmatch(name) is not None


def is_journal(name: str) -> bool:
    """Return whether this is a rank's journal of saves."""
    return _JOURNAL.fullmatch(name) is not None


def is_output(name: str) -> bool:
    """Return whether the script has written this file for its own use, as opposed to a log or a cache."""
    return not is_record(name) and not is_log_or_cache(name)


def is_part_of_save(name: str) -> bool:
    """Return whether this file must be restored together with the files of other pods, as the journals must."""
    return is_output(name) or _SAVE_RECORD.fullmatch(name) is not None


def is_only_in_bucket(name: str) -> bool:
    """Return whether no pod downloads this file."""
    return name.startswith(f"{ARCHIVE}-") or is_pod_log(name)
