"""Finds the step from which a script has resumed with its own code.

Whenever the script saves, the fingerprint of its weights is recorded with the step. If the weights before the first
step of a later incarnation have a recorded fingerprint, the step is known, whichever way the script loaded them.
Otherwise the step count in the optimizer's state tells it, if the optimizer has one.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from disttrain_contract.messages import Restore


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeEvidence:
    """The evidence just before the first optimizer step of a process."""

    recorded_step: int | None
    """The step at which an earlier process had the same weights."""
    optimizer_step: int | None
    """The step count in the optimizer's state: 0 if it has no state, and None if its state has no count."""
    has_loaded_weights: bool
    """Whether the script has called `load_state_dict` on a module, or may have done so unseen."""
    is_first_run: bool
    """Whether no earlier process of the job can have trained."""


def infer_restore(evidence: ResumeEvidence) -> Restore:
    """Return the state from which the script starts. The source is `unknown` unless the evidence is conclusive."""
    step = evidence.recorded_step or evidence.optimizer_step
    if step:
        return Restore(step=step, source="script")
    # Loaded weights may be pretrained ones, or the script's own from a save that was not seen.
    has_initial_weights = evidence.recorded_step == 0 or evidence.is_first_run or not evidence.has_loaded_weights
    return Restore(step=0, source="none" if step == 0 and has_initial_weights else "unknown")


class StepRecords:
    """The fingerprints of weights and their steps. Each rank appends to its own file, and reads the files of all ranks.

    The records are only evidence, so errors of the volume are ignored.
    """

    def __init__(self, directory: Path, rank: int) -> None:
        self._directory = directory
        self._path = directory / f"steps-{rank}.txt"

    def add(self, fingerprints: Iterable[str], step: int) -> None:
        """Record that the optimizers had weights with these fingerprints after `step`."""
        with suppress(OSError):
            self._directory.mkdir(parents=True, exist_ok=True)
            with self._path.open("a") as file:
                file.write("".join(f"{fingerprint} {step} \n" for fingerprint in fingerprints if fingerprint))

    def read(self) -> dict[str, int]:
        """Return the step of each fingerprint."""
        steps = {}
        with suppress(OSError):
            for path in self._directory.glob("steps-*.txt"):
                for line in path.read_text(errors="replace").splitlines():
                    fields = line.split(" ")
                    if len(fields) == 3 and fields[1].isdecimal():  # A line that a kill has cut short has no third.
                        steps[fields[0]] = int(fields[1])
        return steps
