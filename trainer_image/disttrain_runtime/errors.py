"""The errors that end a rank, and the rules that classify any exception for the agent.

The class of a failure decides whether the operator retries the job and which rank it blames. A rank that fails only
because a peer died reports a `Network` failure, so that it is never taken for the cause. The agent imports this module,
so it must not import torch.
"""

from __future__ import annotations

import sys
import traceback
from dataclasses import dataclass
from typing import ClassVar

from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import MAX_TRACEBACK
from disttrain_contract.rollback import IncompleteState, Repetition
from disttrain_runtime.system.exception_chain import shorten_message
from disttrain_runtime.system.gpu_errors import GpuError, find_gpu_error
from disttrain_runtime.system.outages import classify_external_error, find_external_cause
from disttrain_runtime.system.wording import choose_wording

STAYED_FULL = "the job's volume stayed full"
"""The words by which the agent recognizes a save that has waited for room in vain."""
FAILED = 1
"""Python's exit code after an uncaught exception."""


class WorkerError(Exception):
    """A failure that the runtime recognizes. Its message names the problem and the fix."""

    failure_class: ClassVar[FailureClass] = FailureClass.CODE
    exit_code: ClassVar[int] = FAILED


class EntrypointError(WorkerError):
    """The job cannot run as written. The user must change it, and a restart cannot help."""

    failure_class = FailureClass.ENTRYPOINT
    exit_code = ExitCode.USER_ERROR


class TaskError(EntrypointError):
    """The entrypoint built an invalid `Task`."""


class LaunchError(EntrypointError):
    """The ranks do not train together, so the job would end with a wrong result."""

    failure_class = FailureClass.LAUNCH


class UsageError(EntrypointError):
    """A script uses the runtime in a way that would not recover correctly."""


class StrategyError(EntrypointError):
    """A script cannot train with the job's strategy. The argument has the cause and a fix."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"spec.strategy cannot be applied to this script: {problem}, or remove the strategy")


class ForeignCheckpointError(EntrypointError):
    """The volume holds intact checkpoints of another task, which continuing would overwrite."""


class StateVersionError(EntrypointError):
    """Another release has saved the state. The job fails, because a fallback would give up intact checkpoints."""

    def __init__(self, name: str, found: object, expected: int) -> None:
        fresh = choose_wording(cluster="spec.checkpoint.resume: Never", local="--fresh")
        super().__init__(
            f"{name} was saved {'without a version' if found is None else f'in version {found}'}, but this runtime "
            f"reads only version {expected}. The checkpoints have been kept. Resume with the release of disttrain that "
            f"wrote them, or run the job with {fresh} to start from step 0"
        )


class RunChangedError(EntrypointError):
    """The checkpoints are from a different run, and the resume policy forbids continuing from them."""

    failure_class = FailureClass.RUN_CHANGED


class StaleFileError(EntrypointError):
    """A pod without a volume has read a file that another pod had replaced, so the result would be wrong."""

    failure_class = FailureClass.STALE_FILE


class StorageError(WorkerError):
    """The checkpoint volume cannot be used, so the job would run unprotected."""

    failure_class = FailureClass.STORAGE
    exit_code = ExitCode.STORAGE_ERROR


class RemoteOutageError(WorkerError):
    """Remote storage does not respond, and the job can neither start nor succeed without it."""

    failure_class = FailureClass.REMOTE_OUTAGE


class MixedSettingsError(WorkerError):
    """An edit of a mounted file has reached only some of the pods so far."""

    failure_class = FailureClass.OUTAGE


class SharedMemoryError(WorkerError):
    """/dev/shm is full. The original error would read like a full disk."""


class NoGpuError(WorkerError):
    """The pod has GPUs that torch cannot use, because the driver is missing or too old, or a device is gone."""


class HardwareError(WorkerError):
    """A GPU or a link of this pod is faulty, so the pod must move to another node."""

    failure_class = FailureClass.HARDWARE


class LoaderGoneError(WorkerError):
    """A data loader process of this rank has died."""


class FencedError(WorkerError):
    """A newer incarnation owns the job, so this stale process must exit."""

    failure_class = FailureClass.NETWORK

    def __init__(self, message: str, fenced_by: int | None = None) -> None:
        super().__init__(message)
        self.fenced_by = fenced_by
        """The number of that incarnation, if it belongs to the same job."""


class PeerGoneError(WorkerError):
    """The process group cannot form or continue, because a rank is missing or the group was replaced."""

    failure_class = FailureClass.NETWORK


class UnknownPeerError(PeerGoneError):
    """A member of the process group has not proved the job's secret."""


class TransferError(WorkerError):
    """State from another rank arrived corrupted. The next group tries again."""

    failure_class = FailureClass.NETWORK


class RecoveryError(WorkerError):
    """The state in memory cannot be left or loaded, so all ranks must restart from a checkpoint."""

    failure_class = FailureClass.RECOVERY


class StateMismatchError(RecoveryError):
    """After a load or a transfer, the live weights or optimizer state differ from their record."""


class IncompleteStateError(RecoveryError):
    """Training would compute something else from the restored state, so the next start takes an earlier one."""

    def __init__(self, restored_step: int, state: IncompleteState) -> None:
        super().__init__(f"the state of step {restored_step} lacks {state.cause}")
        self.state = state


class StepsDifferError(RecoveryError):
    """Repeated steps differ for no known reason, so the next start repeats them once more."""

    def __init__(self, repetition: Repetition) -> None:
        super().__init__(f"{repetition.description}. A second repetition will show whether that is noise")
        self.repetition = repetition


class PositionError(RecoveryError):
    """A script's own loop cannot reach or verify the position of its state, which is therefore incomplete."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"the loop cannot return to its position: {problem}")
        self.problem = problem
        self.state: IncompleteState | None = None
        """The session sets it, unless the job may start the interrupted epoch again."""


class InexactRecoveryError(EntrypointError):
    """No method of recovery restores state without which the job must not continue."""

    failure_class = FailureClass.INEXACT


class PeerStoppedError(WorkerError):
    """Another rank was asked to stop, and the group stopped with it after a checkpoint."""

    failure_class = FailureClass.NETWORK
    exit_code = ExitCode.STOPPED


class TrainingStopped(SystemExit):
    """SIGTERM stopped training before its end. Unless it is caught, the process exits with `ExitCode.STOPPED`."""

    def __init__(self) -> None:
        super().__init__(int(ExitCode.STOPPED))


class NonFiniteError(WorkerError):
    """An update is NaN or infinite, so a privacy mechanism cannot bound it."""

    failure_class = FailureClass.NON_FINITE


class DivergedError(WorkerError):
    """This rank's replica differs from the replicas of the other ranks."""

    failure_class = FailureClass.DIVERGENCE


@dataclass(frozen=True, slots=True)
class ClassifiedFailure:
    """The contents of the failure report for an exception, and the exit code."""

    failure_class: FailureClass
    exit_code: int
    message: str
    traceback: str
    """Empty if it would show only the runtime's own code."""
    fenced_by: int | None = None
    """The newer incarnation, for a `FencedError`."""


PEER_FAILURE_TYPES = frozenset({"DistNetworkError", "DistBackendError", "DistStoreError"})
"""torch.distributed raises these when a peer, the store or the network is gone."""

NCCL_PEER_FAILURE_TEXTS = ("NCCL Async Error", "NCCL operation failed")
"""torch's messages in a rank that has lost a peer, unless `gpu_errors` finds another cause in the message."""

GLOO_CLOSED_AFTER_TIMEOUT = "Application timeout caused pair closure"
"""gloo's message, without its source path, for every other operation on a group in which one has timed out."""

PEER_FAILURE_TEXTS = (
    "/gloo/transport/", "gloo::", "Gloo connectFullMesh failed", GLOO_CLOSED_AFTER_TIMEOUT, "[c10d]", "NCCL error",
    *NCCL_PEER_FAILURE_TEXTS,
)  # fmt: skip
"""How a peer failure reads as a plain RuntimeError. gloo includes its source path.

NCCL's other initialization errors are left out, because they may be about its configuration.
"""

_CLOSED_CONNECTION_TEXTS = ("closed by peer", "reset by peer", "Broken pipe", "remote process exited")

OUT_OF_MEMORY = frozenset({"MemoryError", "OutOfMemoryError"})


def classify_failure(error: BaseException) -> ClassifiedFailure:
    """Return the failure class, the exit code and the message for an exception."""
    cause = unwrap_checkpoint_error(error)
    failure_class, exit_code = _get_class_and_exit_code(cause)
    if isinstance(error, WorkerError) and not _needs_traceback(error):
        fenced_by = error.fenced_by if isinstance(error, FencedError) else None
        return ClassifiedFailure(failure_class, exit_code, str(error), "", fenced_by)
    message = str(error) if isinstance(error, WorkerError) else _summarize(cause)
    if (gpu := _find_gpu_error(error)) is not None:
        failure_class = gpu.kind.failure_class
        exit_code = FAILED
        message = gpu.message
    # An error from a loader process has that process's traceback before its message.
    if isinstance(error, WorkerError) and message.startswith("Caught "):
        message = message.rpartition(f"{type(error).__name__}: ")[2].strip()
    text = "".join(map(shorten_message, traceback.format_exception(error)))
    return ClassifiedFailure(failure_class, exit_code, message, text[-MAX_TRACEBACK:])


def unwrap_checkpoint_error(error: BaseException) -> BaseException:
    """Return the cause inside a `CheckpointException`, preferring one that is no peer failure, or else `error`.

    torch's distributed checkpoint raises this BaseException on all ranks, with the errors of the ranks that have
    failed.
    """
    failures = getattr(error, "failures", {}) if type(error).__name__ == "CheckpointException" else {}
    causes: list[BaseException] = [cause for cause, _ in failures.values()]
    return min(causes, key=is_peer_failure, default=error)


def is_peer_failure(error: BaseException) -> bool:
    """Return whether a peer or the network caused the error. Causes are followed, because torch wraps errors."""
    error = unwrap_checkpoint_error(error)
    if (gpu := _find_gpu_error(error)) is not None:
        return gpu.kind.failure_class is FailureClass.NETWORK
    if not isinstance(error, WorkerError) and error.__cause__ is not None and is_peer_failure(error.__cause__):
        return True
    if isinstance(error, (PeerGoneError, TransferError, PeerStoppedError)):
        return True
    names = {kind.__name__ for kind in type(error).__mro__}
    return bool(names & PEER_FAILURE_TYPES) or (
        isinstance(error, RuntimeError) and any(t in str(error) for t in PEER_FAILURE_TEXTS)
    )


def is_only_lost_peer(error: BaseException) -> bool:
    """Return whether an error says no more than that a peer is gone, so that its traceback is of no use.

    The traceback of a timeout shows where the rank has waited, and a chained error may be the script's own.
    """
    is_closed = isinstance(error, PeerGoneError) or any(text in str(error) for text in _CLOSED_CONNECTION_TEXTS)
    earlier = error.__cause__ if error.__suppress_context__ else error.__context__
    return is_closed and is_peer_failure(error) and (earlier is None or is_only_lost_peer(earlier))


def is_device_lost(error: BaseException) -> bool:
    """Return whether the error leaves this process without a usable GPU."""
    gpu = _find_gpu_error(error)
    return isinstance(error, HardwareError) or (gpu is not None and gpu.kind.is_sticky)


def is_device_failure(error: BaseException) -> bool:
    """Return whether CUDA or NCCL has failed in this process, so that it cannot continue in its group."""
    gpu = _find_gpu_error(error)
    return is_device_lost(error) or (gpu is not None and gpu.kind.failure_class is FailureClass.DEVICE)


def _find_gpu_error(error: BaseException) -> GpuError | None:
    """Search the error and its causes. Only a sticky cause overrides the class of one of the runtime's own errors."""
    error = unwrap_checkpoint_error(error)
    cause = _find_gpu_error(error.__cause__) if error.__cause__ is not None else None
    if cause is not None and cause.kind.is_sticky and not isinstance(error, HardwareError):
        return cause
    if isinstance(error, WorkerError):
        return None
    found = find_gpu_error("".join(traceback.format_exception_only(error)))
    if found is not None and found.kind.may_hide_sticky:
        return _find_sticky_error() or found
    return found or cause


def _find_sticky_error() -> GpuError | None:
    """Return the error that has made this process's CUDA context unusable, if there is one."""
    torch = sys.modules.get("torch")
    try:
        # A query raises that error too. Unlike a synchronization, it does not wait for a collective that is stuck.
        if torch is not None and torch.cuda.is_initialized() and not torch.cuda.is_current_stream_capturing():
            torch.cuda.current_stream().query()
    except Exception as error:
        found = find_gpu_error(str(error))
        return found if found is not None and found.kind.is_sticky else None
    return None


def _needs_traceback(error: WorkerError) -> bool:
    return isinstance(error, TaskError | UsageError) or error.__cause__ is not None


def _get_class_and_exit_code(error: BaseException) -> tuple[FailureClass, int]:
    if isinstance(error, WorkerError):
        return error.failure_class, int(error.exit_code)
    if isinstance(error, SystemExit):
        return FailureClass.CODE, error.code if isinstance(error.code, int) else FAILED
    if {kind.__name__ for kind in type(error).__mro__} & OUT_OF_MEMORY:
        return FailureClass.OOM, FAILED
    return (FailureClass.NETWORK if is_peer_failure(error) else _classify_external(error) or FailureClass.CODE), FAILED


def _classify_external(error: BaseException) -> FailureClass | None:
    """Classify an outage of an external service, also if the error only wraps it."""
    cause = find_external_cause("".join(traceback.format_exception(error)))
    return classify_external_error(_format_last_line(error)) or classify_external_error(cause)


def _summarize(error: BaseException) -> str:
    """Return one line with the type of an exception and the first and the last words of its message."""
    first, *others = "".join(traceback.format_exception_only(error)).strip().splitlines()
    if not others:
        return first
    # A syntax error, and an error from a loader process, end with the line that a plain exception would have.
    if f"{type(error).__name__}: " in others[-1][:200]:
        return others[-1]
    return f"{first[:300]} ... {others[-1].strip()}"


def _format_last_line(error: BaseException) -> str:
    return "".join(traceback.format_exception_only(error)).strip().splitlines()[-1]
