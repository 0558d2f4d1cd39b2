"""What can go wrong with a worker, named once: the class is in status, metrics and rules."""

from enum import StrEnum
from typing import Self


class FailureClass(StrEnum):
    """Who or what is to blame. Decides whether the budget is charged and who must act."""

    @classmethod
    def _missing_(cls, value: object) -> Self | None:  # type: ignore[explicit-override]  # standard library only
        """One that only newer images know: no proof of anything."""
        return cls.OUTAGE if isinstance(value, str) else None

    CODE = "CodeError"
    """The user's program raised or exited non-zero."""
    ENTRYPOINT = "EntrypointError"
    """The user's program could not be started or imported: never retried."""
    RUN_CHANGED = "RunChanged"
    """The checkpoints are from a different run, and `spec.checkpoint.resume` forbids using them: never retried."""
    OOM = "OutOfMemory"
    SIGNAL = "Signal"
    STORAGE = "Storage"
    HANG = "Hang"
    """A rank made no progress; it was killed."""
    NON_FINITE = "NonFinite"
    """The loss or the parameters became NaN or infinite."""
    DIVERGENCE = "Divergence"
    """A replica was not what the others were."""
    NETWORK = "Network"
    """The group broke under it: another rank, or the network between them, is to blame."""
    OUTAGE = "Outage"
    """Something that the program needs did not answer: its data store, a download, a tracker. No proof of a bug."""
    NODE = "Node"
    """The node is gone, or evicted or preempted the pod. Never charged."""
    POD = "PodLost"
    """The pod was deleted by somebody. Never charged."""
    IMAGE = "Image"
    """The image cannot be pulled or the container cannot be created."""


NEVER_CHARGED = frozenset({FailureClass.NODE, FailureClass.POD})
"""Not the job's fault: preemption and node loss do not use up the failure budget."""
