"""What a rank can die of, and who is to blame. Standard library only: the rule is a function of the exception."""

from __future__ import annotations

import traceback
from dataclasses import dataclass
from typing import ClassVar

from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import MAX_TRACEBACK
from disttrain_runtime.recovery.outages import classify_external_error

FAILED = 1
"""What Python itself exits with after an uncaught exception."""


class WorkerError(Exception):
    """A failure that we recognise. Its message says what is wrong, where, and how to mend it."""

    failure_class: ClassVar[FailureClass] = FailureClass.CODE
    exit_code: ClassVar[int] = FAILED


class EntrypointError(WorkerError):
    """The job cannot run as written: the user must change it, a restart cannot help."""

    failure_class = FailureClass.ENTRYPOINT
    exit_code = ExitCode.USER_ERROR


class TaskError(EntrypointError):
    """`build` made a task that contradicts itself."""


class ForeignCheckpointError(EntrypointError):
    """The volume holds intact checkpoints, but of another task: going on would overwrite somebody's work."""


class RunChangedError(EntrypointError):
    """The checkpoints are from a different run, and the resume policy forbids continuing from them."""

    failure_class = FailureClass.RUN_CHANGED


class StorageError(WorkerError):
    """The checkpoint volume cannot be used, so the job would run unprotected."""

    failure_class = FailureClass.STORAGE
    exit_code = ExitCode.STORAGE_ERROR


class SharedMemoryError(WorkerError):
    """/dev/shm is full, which by itself reads like a full disk."""


class NoGpuError(WorkerError):
    """The pod has GPUs, and torch cannot use them: a driver that is not found or too old, or a device that is gone."""


class LoaderGoneError(WorkerError):
    """A process that loads data for this rank has died."""


class FencedError(WorkerError):
    """A newer incarnation owns the job: this process is a leftover and must end. Nobody's fault."""

    failure_class = FailureClass.NETWORK

    def __init__(self, message: str, fenced_by: int | None = None) -> None:
        super().__init__(message)
        self.fenced_by = fenced_by
        """The number of that incarnation, if it is one of the same job."""


class PeerGoneError(WorkerError):
    """The group cannot form: somebody who belongs to it is not there."""

    failure_class = FailureClass.NETWORK


class TransferError(WorkerError):
    """State from another rank did not arrive whole. The group forms anew and tries again."""

    failure_class = FailureClass.NETWORK


class PeerStoppedError(WorkerError):
    """Another rank was told to stop; the group ended together with it, after a checkpoint."""

    failure_class = FailureClass.NETWORK
    exit_code = ExitCode.STOPPED


class NonFiniteError(WorkerError):
    """NaN or infinity where a number should be: nothing that follows from it is worth anything."""

    failure_class = FailureClass.NON_FINITE


class DivergedError(WorkerError):
    """This replica is not what the others are."""

    failure_class = FailureClass.DIVERGENCE


@dataclass(frozen=True, slots=True)
class ClassifiedFailure:
    """An exception, judged: what goes into the failure message, and the code to exit with."""

    failure_class: FailureClass
    exit_code: int
    message: str
    traceback: str
    """Empty when it would only show our own code: the message says it all."""
    fenced_by: int | None = None
    """Of a `FencedError`."""


PEER_FAILURE_TYPES = frozenset({"DistNetworkError", "DistBackendError", "DistStoreError"})
"""torch.distributed raises these when a peer, the store or the network is gone."""

NCCL_PEER_FAILURE_TEXTS = (
    "ncclRemoteError", "NCCL communicator was aborted", "NCCL Async Error", "NCCL operation failed", "remote process exited",
)  # fmt: skip
"""What NCCL, and torch around it, say in a rank that has lost another one."""

GLOO_CLOSED_AFTER_TIMEOUT = "Application timeout caused pair closure"
"""What gloo raises, without its source path, for every other operation on a group in which one has timed out."""

PEER_FAILURE_TEXTS = (
    "/gloo/transport/", "gloo::", "Gloo connectFullMesh failed", GLOO_CLOSED_AFTER_TIMEOUT, "[c10d]", "NCCL error",
    *NCCL_PEER_FAILURE_TEXTS,
)  # fmt: skip
"""How the same thing reads when it arrives as a bare RuntimeError: gloo prints its source path. Not all that NCCL says at the start, which may
be about its configuration."""

OUT_OF_MEMORY = frozenset({"MemoryError", "OutOfMemoryError"})


def classify_failure(error: BaseException) -> ClassifiedFailure:
    """Whose fault it is. A rank that fails only because a peer died is a victim (`Network`), never the culprit."""
    failure_class, exit_code = _blame(error)
    if isinstance(error, WorkerError) and not _in_users_code(error):
        fenced_by = error.fenced_by if isinstance(error, FencedError) else None
        return ClassifiedFailure(failure_class, exit_code, str(error), "", fenced_by)
    message = str(error) if isinstance(error, WorkerError) else _last_line(error)
    # In a loader process, whose traceback comes first.
    if isinstance(error, WorkerError) and message.startswith("Caught "):
        message = message.rpartition(f"{type(error).__name__}: ")[2].strip()
    return ClassifiedFailure(
        failure_class, exit_code, message, "".join(traceback.format_exception(error))[-MAX_TRACEBACK:]
    )


def is_peer_failure(error: BaseException) -> bool:
    """True when the group broke under this rank: some peer is the culprit. torch's pipelines wrap what they stumble over."""
    if not isinstance(error, WorkerError) and error.__cause__ is not None and is_peer_failure(error.__cause__):
        return True
    if isinstance(error, (PeerGoneError, TransferError, PeerStoppedError)):
        return True
    names = {kind.__name__ for kind in type(error).__mro__}
    return bool(names & PEER_FAILURE_TYPES) or (
        isinstance(error, RuntimeError) and any(t in str(error) for t in PEER_FAILURE_TEXTS)
    )


def _in_users_code(error: WorkerError) -> bool:
    return isinstance(error, TaskError) or error.__cause__ is not None


def _blame(error: BaseException) -> tuple[FailureClass, int]:
    if isinstance(error, WorkerError):
        return error.failure_class, int(error.exit_code)
    if isinstance(error, SystemExit):
        return FailureClass.CODE, error.code if isinstance(error.code, int) else FAILED
    if {kind.__name__ for kind in type(error).__mro__} & OUT_OF_MEMORY:
        return FailureClass.OOM, FAILED
    return (FailureClass.NETWORK if is_peer_failure(error) else _outside(error) or FailureClass.CODE), FAILED


def _outside(error: BaseException) -> FailureClass | None:
    """Libraries wrap what they stumble over."""
    return classify_external_error(_last_line(error)) or (
        _outside(error.__cause__) if error.__cause__ is not None else None
    )


def _last_line(error: BaseException) -> str:
    return "".join(traceback.format_exception_only(error)).strip().splitlines()[-1]
