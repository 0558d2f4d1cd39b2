"""The plan that `disttrain verify` gives to the ranks of a run, and the records that they write for it.

The plan is a variable of the job. Each rank appends its records to its own file in the job's directory.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

from disttrain_contract import decode, paths
from disttrain_contract.compat import StrEnum
from disttrain_contract.losses import Precision, Sample, StepOutcome

PLAN_VARIABLE = "_DISTTRAIN_VERIFY"
"""The encoded `VerificationPlan`. A job may not set variables that start with `env.PREFIX`."""
RECORDS_DIRECTORY = f"{paths.LOGS}/verify"
RECORDS_SUFFIX = ".jsonl"


class PlannedFault(StrEnum):
    """The faults that `disttrain verify` injects into one job."""

    KILL_RANK = "kill-rank"
    """The last rank, as early as there is a state to return to."""
    KILL_ALL = "kill-all"
    """All ranks and their snapshot, after the script's first save."""
    KILL_RANK_ZERO = "kill-rank-0"
    """In a later epoch."""
    SIGTERM = "sigterm"
    """It repeats no step, so only an undisturbed run can judge it."""
    HANG = "hang"
    """Rank 0 stops inside a step, and the agents use a short limit."""
    NAN = "nan"
    """A parameter of rank 0 becomes NaN after a step."""


DEFAULT_FAULTS = (PlannedFault.KILL_RANK, PlannedFault.KILL_ALL, PlannedFault.KILL_RANK_ZERO)


@dataclass(frozen=True, slots=True, kw_only=True)
class VerificationPlan:
    """One run.

    Attributes:
        steps: The number of steps to record. The ranks exit if the program completes another one.
        faults: The ranks choose their order and their steps.
        writable: Paths outside the job's directory that the program may change.
    """

    steps: int
    faults: tuple[PlannedFault, ...] = ()
    writable: tuple[str, ...] = ()

    def encode(self) -> str:
        """Return the value of `PLAN_VARIABLE`."""
        return json.dumps(asdict(self))


class RecordKind(StrEnum):
    """The subject of a rank's record."""

    STEP = "step"
    SAVE = "save"
    """The script has saved after this step."""
    EPOCH = "epoch"
    """This step has begun another pass over a `DataLoader`."""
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
        loaded_batch: The first of them, unless another module may have computed it.
        weights: `NAME DIGEST` for each parameter and buffer. Modules of the same class share names.
        trained: One digest of the parameters of the step's optimizers.
        losses: As text, because they may be NaN.
        rates: The learning rates of the step's last optimizer.
        num_later_losses: How many losses followed the step's first update.
        gradient_sample: The result of `encode_sample` for the gradients of that update.
        weight_sample: The same for the weights after the step.
        before_update: One digest of that optimizer's parameters before it changed them.
        after_update: The same at the end of the step.
        copies: The digests, before the update, of all tensors of the process with the shape of its largest parameter.
        changed_copies: The copies that the previous step did not have.
        carried_copies: The changed copies that were changed in place, and not by this step's backward passes.
        path: The file of a refused write.
    """

    kind: RecordKind
    rank: int
    incarnation: int
    step: int = 0
    batches: tuple[str, ...] = ()
    loaded_batch: str = ""
    weights: tuple[str, ...] = ()
    trained: str = ""
    losses: tuple[str, ...] = ()
    rates: tuple[str, ...] = ()
    precision: Precision = Precision.FULL
    num_later_losses: int = 0
    gradient_sample: str = "0"
    weight_sample: str = "0"
    before_update: str = ""
    after_update: str = ""
    copies: tuple[str, ...] = ()
    changed_copies: tuple[str, ...] = ()
    carried_copies: tuple[str, ...] = ()
    fault: PlannedFault | None = None
    path: str = ""

    @property
    def outcome(self) -> StepOutcome:
        losses, rates = tuple(map(float, self.losses)), tuple(map(float, self.rates))
        samples = _decode_sample(self.gradient_sample), _decode_sample(self.weight_sample)
        return StepOutcome(self.step, losses, rates, self.precision, self.num_later_losses, *samples)

    def encode(self) -> bytes:
        """Return the line. It also starts with a line break, in case a kill has cut the previous one short."""
        return f"\n{json.dumps(asdict(self))}\n".encode()


def encode_sample(sample: Sample) -> str:
    """Return the layout and the values as text, because JSON has no NaN."""
    return " ".join(map(repr, (sample.layout, *sample.values)))


def _decode_sample(text: str) -> Sample:
    layout, *values = text.split()
    return Sample(int(layout), tuple(map(float, values)))


def decode_plan(text: str) -> VerificationPlan:
    """Parse the value of `PLAN_VARIABLE`. Raises ValueError if it is malformed."""
    return decode.build(VerificationPlan, decode.parse_object(text))


def decode_records(content: bytes) -> list[RankRecord]:
    """Parse a rank's file, without the lines that were cut short. Raises ValueError if another line is malformed."""
    return [decode.build(RankRecord, decode.parse_object(line)) for line in content.splitlines() if line.endswith(b"}")]
