"""The classification of worker failures, used in the job status, in metrics and in `spec.recovery.rules`."""

import re

from disttrain_contract.compat import StrEnum


class FailureClass(StrEnum):
    """The cause of a failure. It determines whether the failure counts against the job's failure budget."""

    @classmethod
    def _missing_(cls, value: object) -> "FailureClass | None":  # type: ignore[explicit-override]  # standard library only
        """Map an unknown class to OUTAGE, which does not imply a bug. A running pod may outlive an operator change."""
        return cls.OUTAGE if isinstance(value, str) else None

    CODE = "CodeError"
    """The user's program raised an exception or exited with a non-zero code."""
    ENTRYPOINT = "EntrypointError"
    """The user's program could not be started or imported. Never retried."""
    LAUNCH = "LaunchError"
    """The command does not form one process group of the job's size. Never retried."""
    RUN_CHANGED = "RunChanged"
    """The checkpoints are from a different run, and `spec.checkpoint.resume` forbids using them. Never retried."""
    OOM = "OutOfMemory"
    SIGNAL = "Signal"
    STORAGE = "Storage"
    HANG = "Hang"
    """A rank made no progress and was killed."""
    NON_FINITE = "NonFinite"
    """The loss or the parameters became NaN or infinite."""
    DIVERGENCE = "Divergence"
    """The parameters of one replica differed from the parameters of the others."""
    STRAGGLER = "Straggler"
    """A rank kept slowing the others down, and its worker was moved."""
    HARDWARE = "Hardware"
    """A GPU or one of its links is faulty. The pod is replaced, on another node if there is one."""
    DEVICE = "DeviceError"
    """CUDA or NCCL failed in this rank, and the error does not show whether the program or the hardware is at fault."""
    NETWORK = "Network"
    """A collective failed because of another rank or the network, not because of the rank that reports it."""
    OUTAGE = "Outage"
    """An external service did not respond, such as a data store or an experiment tracker. Does not imply a bug."""
    REMOTE_OUTAGE = "RemoteOutage"
    """The job has waited for `spec.checkpoint.remote`, and restarts to wait again."""
    RECOVERY = "RecoveryFailed"
    """A method of recovery could not be completed. All ranks restart, and it does not count as another failure."""
    INEXACT = "InexactRecovery"
    """A recovery could not or would not restore state without which the job must not continue. Never retried."""
    NODE = "Node"
    """The node was lost, or the pod was evicted or preempted."""
    POD = "PodLost"
    """The pod was deleted."""
    IMAGE = "Image"
    """The image cannot be pulled or the container cannot be created."""
    UNUSABLE_IMAGE = "UnusableImage"
    """The image lacks something that the job needs, such as Python, torch or a package. Never retried."""
    PATH_NOT_WRITABLE = "PathNotWritable"
    """The program wrote to a directory of the image, or of a read-only volume, without permission. Never retried."""
    VOLUME_FULL = "VolumeFull"
    """A save has waited for room on the job's volume in vain. Never retried."""
    STALE_FILE = "StaleFile"
    """A pod of a job without a volume has read an outdated copy of a file. Never retried."""
    SOURCE = "SourceError"
    """`spec.source` cannot be fetched or unpacked. Never retried."""
    PACKAGES = "PackageError"
    """`spec.pip` cannot be installed. Never retried."""
    INPUT = "InputError"
    """One of `spec.inputs` cannot be fetched. Never retried."""
    OUTPUT = "OutputError"
    """The destination of one of `spec.outputs` is unusable. Never retried."""


NEVER_RETRIED = frozenset({
    FailureClass.ENTRYPOINT, FailureClass.UNUSABLE_IMAGE, FailureClass.PATH_NOT_WRITABLE, FailureClass.SOURCE,
    FailureClass.PACKAGES, FailureClass.INEXACT, FailureClass.VOLUME_FULL, FailureClass.STALE_FILE,
    FailureClass.INPUT, FailureClass.OUTPUT,
})  # fmt: skip
"""Failures that only a change to the job can fix. They fail the job unless a recovery rule says otherwise."""
NEVER_CHARGED = frozenset({FailureClass.NODE, FailureClass.POD, FailureClass.REMOTE_OUTAGE, FailureClass.STRAGGLER})
"""Failures that the job did not cause, and that therefore do not count against its failure budget."""
FINDING_CLASSES = frozenset(
    {FailureClass.HANG, FailureClass.NON_FINITE, FailureClass.DIVERGENCE, FailureClass.STRAGGLER}
)
"""The faults that health checks find in a program that has raised no error, and that torchrun would let continue."""
SECONDARY_CLASSES = frozenset({FailureClass.NETWORK, FailureClass.RECOVERY, FailureClass.DEVICE})
"""Failures that often follow from the failure of another rank."""


VOLUME_FULL = "checkpoint volume is full"
QUOTA_USED_UP = "quota of the checkpoint volume is used up"
UNSUPPORTED_DRIVER = re.compile(
    r"NVIDIA driver (?:on your system )?is too old|CUDA driver version is insufficient|no kernel image is available"
    r"|unsupported display driver|forward compatibility was attempted|PTX was compiled with an unsupported toolchain"
)
"""Matches the error of a build of torch that does not support a node's driver or GPU. Other images can use the node."""
_BARE_EXIT = re.compile(r"^(Error)?$|exit code \d+( \([^)]*\))?$")


def reports_full_volume(output: str) -> bool:
    """Return whether a program's error is a full volume, in the words of the system or of an error that it wraps."""
    return any(text in output for text in ("No space left", VOLUME_FULL, QUOTA_USED_UP))


def is_uninformative(last_line: str) -> bool:
    """Return whether the last output of a program says no more than that it, or a child, has failed."""
    return _BARE_EXIT.search(last_line) is not None
