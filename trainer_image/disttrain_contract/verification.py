"""What `disttrain verify` asks the ranks of a run to do, and what they record for it.

The plan is a variable of the job. Each rank appends its records to its own file in the job's directory.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

from disttrain_contract import decode, paths
from disttrain_contract.compat import StrEnum

PLAN_VARIABLE = "_DISTTRAIN_VERIFY"
"""The encoded `VerificationPlan`. A job may not set variables that start with `env.PREFIX`."""
RECORDS_DIRECTORY = f"{paths.LOGS}/verify"
RECORDS_SUFFIX = ".jsonl"


class PlannedFault(StrEnum):
    """The faults that `disttrain verify` injects, one in each run."""

    KILL_RANK = "kill-rank"
    KILL_RANK_ZERO = "kill-rank-0"
    KILL_ALL = "kill-all"
    SIGTERM = "sigterm"


@dataclass(frozen=True, slots=True, kw_only=True)
class VerificationPlan:
    """One run.

    Attributes:
        steps: The number of steps to record. The ranks exit if the program completes another one.
        fault: The fault, or None for an undisturbed run.
        after_step: The step that is completed before the fault.
        checkpoint_step: The step whose checkpoint is committed before the fault, or 0. There are no snapshots then.
        snapshot_step: The step of the last periodic snapshot before the fault, or 0 for the job's own interval.
        writable: Paths outside the job's directory that the program may change.
    """

    steps: int
    fault: PlannedFault | None = None
    after_step: int = 0
    checkpoint_step: int = 0
    snapshot_step: int = 0
    writable: tuple[str, ...] = ()

    def encode(self) -> str:
        """Return the value of `PLAN_VARIABLE`."""
        return json.dumps(asdict(self))


class RecordKind(StrEnum):
    """What a rank records."""

    STEP = "step"
    FAULT = "fault"
    LIMIT = "limit"
    """The program has more steps than the plan, and is stopped."""
    END = "end"
    """The process exits by itself."""
    REFUSED_WRITE = "refused-write"


@dataclass(frozen=True, slots=True, kw_only=True)
class RankRecord:
    """One line of a rank's file.

    Attributes:
        step: The number of completed steps.
        batches: A digest of the inputs of each forward pass with gradients since this process's previous step.
        weights: `NAME DIGEST` for each parameter and buffer. Modules of the same class share names.
        learning_rates: Those of the step's last optimizer.
        before_update: One digest of that optimizer's parameters before it changed them.
        after_update: The same at the end of the step.
        path: The file of a refused write.
    """

    kind: RecordKind
    rank: int
    incarnation: int
    step: int = 0
    batches: tuple[str, ...] = ()
    weights: tuple[str, ...] = ()
    learning_rates: str = ""
    before_update: str = ""
    after_update: str = ""
    path: str = ""

    def encode(self) -> bytes:
        """Return the line. It also starts with a line break, in case a kill has cut the previous one short."""
        return f"\n{json.dumps(asdict(self))}\n".encode()


def decode_plan(text: str) -> VerificationPlan:
    """Parse the value of `PLAN_VARIABLE`. Raises ValueError if it is malformed."""
    return decode.build(VerificationPlan, decode.parse_object(text))


def decode_records(content: bytes) -> list[RankRecord]:
    """Parse a rank's file, without the lines that were cut short. Raises ValueError if another line is malformed."""
    return [decode.build(RankRecord, decode.parse_object(line)) for line in content.splitlines() if line.endswith(b"}")]
