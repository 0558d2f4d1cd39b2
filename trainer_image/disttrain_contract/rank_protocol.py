"""The messages from a rank to its agent: one JSON object per line on a socket."""

from __future__ import annotations

import json
from dataclasses import asdict

from disttrain_contract.compat import StrEnum
from disttrain_contract.decode import build, parse_object
from disttrain_contract.input_wait import InputWait
from disttrain_contract.messages import (
    Checkpoint,
    CheckpointProblem,
    Failure,
    Finding,
    Instrumentation,
    LoggedMetrics,
    Progress,
    RecoveryReport,
    RemoteCopy,
    Restore,
    Trials,
)
from disttrain_contract.step_times import RankTimes


class RankEvent(StrEnum):
    """The types of message that a rank sends to its agent."""

    PROGRESS = "progress"
    METRICS = "metrics"
    CHECKPOINT = "checkpoint"
    CHECKPOINT_PROBLEM = "checkpointProblem"
    REMOTE_COPY = "remoteCopy"
    RESTORE = "restore"
    RECOVERY = "recovery"
    INSTRUMENTATION = "instrumentation"
    FINDING = "finding"
    TIMES = "times"
    INPUT_WAIT = "inputWait"
    TRIALS = "trials"
    FAILURE = "failure"
    """The rank cannot continue and is about to exit."""


RankBody = (
    Progress
    | LoggedMetrics
    | Checkpoint
    | CheckpointProblem
    | RemoteCopy
    | Restore
    | RecoveryReport
    | Instrumentation
    | Finding
    | RankTimes
    | InputWait
    | Trials
    | Failure
)

BODY_TYPES: dict[RankEvent, type[RankBody]] = {
    RankEvent.PROGRESS: Progress,
    RankEvent.METRICS: LoggedMetrics,
    RankEvent.CHECKPOINT: Checkpoint,
    RankEvent.CHECKPOINT_PROBLEM: CheckpointProblem,
    RankEvent.REMOTE_COPY: RemoteCopy,
    RankEvent.RESTORE: Restore,
    RankEvent.RECOVERY: RecoveryReport,
    RankEvent.INSTRUMENTATION: Instrumentation,
    RankEvent.FINDING: Finding,
    RankEvent.TIMES: RankTimes,
    RankEvent.INPUT_WAIT: InputWait,
    RankEvent.TRIALS: Trials,
    RankEvent.FAILURE: Failure,
}


def encode_rank_message(event: RankEvent, body: RankBody) -> bytes:
    """Encode a rank's message as one line."""
    return json.dumps({"event": event, "body": asdict(body)}, separators=(",", ":")).encode() + b"\n"


def decode_rank_message(line: bytes | str) -> tuple[RankEvent, RankBody]:
    """Decode one line from a rank. Raises ValueError if it is malformed."""
    raw = parse_object(line)
    event = RankEvent(str(raw.get("event")))
    return event, build(BODY_TYPES[event], raw.get("body"))
