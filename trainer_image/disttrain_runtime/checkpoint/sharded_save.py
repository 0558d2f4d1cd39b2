"""A checkpoint that several ranks are writing, as rank 0 sees it."""

from __future__ import annotations

import time
from dataclasses import dataclass

from disttrain_contract.messages import CheckpointProblem
from disttrain_runtime.checkpoint.writer import Facts


@dataclass(slots=True)
class JointSave:
    """As it was when it was due."""

    name: str
    facts: Facts
    began: float
    missed: bool = False
    """It was said that it does not come to its end."""

    def silence(self, patience: float) -> list[CheckpointProblem]:
        """A part that does not come to the disk, be it that of another rank: only its node's way there may hang. Said once."""
        if self.missed or time.monotonic() - self.began < patience:
            return []
        self.missed = True
        message = f"a rank's part has not come to the volume for {patience:.0f} s: from its node the volume hangs, or is too slow for this state"
        return [CheckpointProblem(step=self.facts.step, reason="IOError", message=message)]
