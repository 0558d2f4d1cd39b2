"""The errors of a search that has to skip incomplete states. `disttrain_contract.rollback` describes the decision."""

from __future__ import annotations

from disttrain_contract.rollback import Rollback
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.system.wording import choose_wording


class IncompleteError(RejectedError):
    """The files are intact, but the job has given up their state because it is incomplete."""


def make_refusal(rollback: Rollback, step: int) -> InexactRecoveryError:
    """Return the error for a job whose newest complete state, which is that of `step`, is too old."""
    setting = choose_wording(
        cluster="create the job again with spec.recovery.allowIncomplete: true (run --allow-incomplete)",
        local="run the job again with --allow-incomplete",
    )
    return InexactRecoveryError(
        f"the state of step {rollback.step} is incomplete, because it lacks {rollback.cause}. Going back to step "
        f"{step} could repeat more than ten minutes and more than a tenth of the training, so the job has stopped and "
        f"keeps all that it has stored. To continue from its newest stored state anyway, {setting}"
    )
