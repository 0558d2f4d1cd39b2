"""Turns a rank's exit status, stderr and own report into the `Failure` that the operator receives.

The failure class decides how the operator reacts, for example whether it retries.
"""

from __future__ import annotations

import errno
import re
import signal
from dataclasses import dataclass, replace

from disttrain_contract.exits import ExitCode, describe, from_signal
from disttrain_contract.failures import FailureClass, is_uninformative
from disttrain_contract.messages import Failure
from disttrain_contract.sizes import format_size
from disttrain_runtime.agent.diagnosis.aborts import Abort, find_abort
from disttrain_runtime.agent.diagnosis.environment import explain_failure
from disttrain_runtime.agent.diagnosis.torchrun import PEER_FAILURE, find_first_failure
from disttrain_runtime.agent.diagnosis.tracebacks import ParsedTraceback, find_last_traceback, strip_progress_bars
from disttrain_runtime.errors import FAILED
from disttrain_runtime.rank.heartbeat import LAST_STACK_SIGNAL, ExitState
from disttrain_runtime.system.gpu_errors import GpuError, find_driver_warning, find_gpu_error, reports_missing_device
from disttrain_runtime.system.outages import classify_external_error, find_external_cause
from disttrain_runtime.system.wording import choose_wording

_MEMORY_ERROR = re.compile(
    r"^(MemoryError\b|torch\.(cuda\.)?OutOfMemoryError\b|.*DefaultCPUAllocator: can't allocate memory)"
)
_STOP_ERRORS = re.compile(r"^(KeyboardInterrupt|SystemExit)\b|SignalException")
"""The exceptions into which Python programs turn SIGTERM."""
_NO_PROGRAM = re.compile(
    r"(can't open file .*|: No module named \S+|Error while finding module specification .*"
    r"|can't find '__main__' module .*)$"
)
"""The messages that the interpreter prints, without a traceback, when it finds nothing to run."""
_LIGHTNING_SIZE = re.compile(r"You set `devices=.*does not match the world size")
_SIZE_FIX = (
    " Make devices equal to spec.processesPerWorker and num_nodes equal to spec.workers, or remove both from the script"
)
_KILLED_CHILD = re.compile(
    r"killed by signal: Killed|[Kk]illed|SIGKILL|exit ?code -9|terminated abruptly|exited unexpectedly"
)
"""The messages with which DataLoaders, process pools and shells report a killed child."""
_TRACKER_WARNING = re.compile(r"^.*UserWarning: resource_tracker: .*(\n +warnings\.warn.*)?", re.MULTILINE)
"""The warning that Python's resource tracker writes to a rank's stderr after the rank has exited."""
_SILENT_STATUSES = (-signal.SIGKILL, -signal.SIGTERM, -LAST_STACK_SIGNAL)
"""A process prints nothing when these signals end it, so its stderr is unrelated to the exit."""
_ABORTED = from_signal(signal.SIGABRT)
_RESOURCE_ERRNOS = frozenset({errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""Resource limits that may be temporary, so they must not fail the job for good."""
_SHELL_NOT_EXECUTABLE = 126
_SHELL_NOT_FOUND = 127


@dataclass(frozen=True, slots=True, kw_only=True)
class RankExit:
    """The evidence about a rank that has exited."""

    rank: int
    local_rank: int
    status: int
    """As returned by `os.waitstatus_to_exitcode`: negative for a signal."""
    stderr: str = ""
    """The end of its stderr."""
    reported: Failure | None = None
    """The failure that the rank reported before it exited."""
    oom_kills: int = 0
    """The number of OOM kills in this container since the rank started."""
    memory_limit: int | None = None
    signalled: bool = False
    """The agent had asked it to stop."""
    step: int | None = None
    """Its last completed step, if known."""
    program_state: int = ExitState.UNKNOWN
    """If the rank is a shell, how the last training process that it started has ended."""


def classify_exit(rank_exit: RankExit) -> Failure | None:
    """Return the rank's failure, or None if it succeeded or only obeyed the agent's signal."""
    if rank_exit.status == 0 and rank_exit.reported is None:
        if rank_exit.signalled or rank_exit.program_state in (ExitState.UNKNOWN, ExitState.ENDED):
            return None
        return _with_step(rank_exit, _build_hidden_failure(rank_exit))
    if rank_exit.reported is not None:
        return _with_step(rank_exit, explain_failure(_complete_reported_failure(rank_exit, rank_exit.reported)))
    rank_exit = replace(rank_exit, stderr=strip_progress_bars(_TRACKER_WARNING.sub("", rank_exit.stderr)))
    first = find_first_failure(rank_exit.stderr) if rank_exit.status == FAILED else None
    if first is not None:
        rank_exit = replace(rank_exit, status=first.status, stderr=first.stderr)
    is_silent = rank_exit.status in _SILENT_STATUSES and not rank_exit.signalled
    trace = None if is_silent else find_last_traceback(rank_exit.stderr)
    if rank_exit.signalled and (trace is None or _STOP_ERRORS.search(trace.message)):
        return None
    if trace is not None and _was_stopped_while_exiting(rank_exit, trace):
        rank_exit = replace(rank_exit, status=FAILED)
    failure = _add_details(explain_failure(_infer_failure(rank_exit, trace)), trace)
    if first is not None:  # The agent knows only the first rank of the pod.
        failure = replace(failure, message=f"torchrun's rank {first.rank}: {failure.message}")
    return _with_step(rank_exit, failure)


def _add_details(failure: Failure, trace: ParsedTraceback | None) -> Failure:
    """Complete an error of several lines. The message of a GPU's error or of another class already says enough."""
    if trace is None or not trace.details or failure.traceback != trace.text:
        return failure
    if failure.failure_class is FailureClass.CODE and find_gpu_error(trace.full_message) is None:
        failure = replace(failure, message=failure.message.replace(trace.message, trace.summary, 1))
    return replace(failure, traceback=f"{trace.text}\n{trace.details}")


def _was_stopped_while_exiting(rank_exit: RankExit, trace: ParsedTraceback) -> bool:
    """Return whether an uncaught exception was ending the rank when the agent's SIGTERM arrived.

    The interpreter closes its connections long before it exits, so a peer in the same pod can fail first.
    """
    is_uncaught = ", in <module>" in trace.text and _last_line(rank_exit.stderr).endswith(trace.message)
    return rank_exit.signalled and rank_exit.status == -signal.SIGTERM and is_uncaught


def classify_start_error(rank: int, local_rank: int, program: str, error: OSError | ValueError) -> Failure:
    """Return the failure of a rank whose program could not be executed."""
    reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    if isinstance(error, OSError) and error.errno in _RESOURCE_ERRNOS:
        code = FAILED
        kind = FailureClass.CODE
        subject = choose_wording(cluster="the pod", local="your account")
        advice = f"{subject} has reached its limit of processes, file descriptors or memory"
    else:
        code = int(ExitCode.USER_ERROR)
        kind = FailureClass.ENTRYPOINT
        advice = choose_wording(cluster="check spec.command and the image", local="check the command and your PATH")
    return Failure(
        rank=rank,
        local_rank=local_rank,
        exit_code=code,
        failure_class=kind,
        message=f"cannot start {program!r}: {reason}; {advice}",
        is_inconclusive=kind is FailureClass.CODE,
    )


def _build_hidden_failure(rank_exit: RankExit) -> Failure:
    """Return the failure of a training process whose shell has exited with code 0."""
    was_killed = rank_exit.program_state == ExitState.RUNNING
    if was_killed and rank_exit.oom_kills:
        return _build_oom_failure(rank_exit, FAILED, "")
    trace = find_last_traceback(strip_progress_bars(rank_exit.stderr))
    if find_abort(rank_exit.stderr) if was_killed else trace:
        return _add_details(explain_failure(_infer_failure(replace(rank_exit, status=FAILED), trace)), trace)
    kind, event = (FailureClass.SIGNAL, "was killed") if was_killed else (FailureClass.CODE, "failed")
    return _build_failure(rank_exit, FAILED, kind, f"the training process {event}, although its shell exited with 0")


def _complete_reported_failure(rank_exit: RankExit, reported: Failure) -> Failure:
    """Complete a failure that the rank reported with the agent's own facts: its rank, exit code and OOM kills."""
    code = _exit_code(rank_exit.status) if rank_exit.status not in (0, *_SILENT_STATUSES) else reported.exit_code
    reported = replace(
        reported, rank=rank_exit.rank, local_rank=rank_exit.local_rank, exit_code=code if 0 < code < 256 else 1
    )
    return (
        _build_oom_failure(rank_exit, reported.exit_code, reported.traceback)
        if _is_oom_kill(rank_exit, reported.message)
        else reported
    )


def _infer_failure(rank_exit: RankExit, trace: ParsedTraceback | None) -> Failure:
    code = _exit_code(rank_exit.status)
    text = trace.text if trace else ""
    if _is_oom_kill(rank_exit, trace.message if trace else rank_exit.stderr):
        return _build_oom_failure(rank_exit, code, text)
    if trace is None and (problem := _describe_missing_program(rank_exit, code)):
        return _build_failure(rank_exit, int(ExitCode.USER_ERROR), FailureClass.ENTRYPOINT, problem)
    if trace is not None and _LIGHTNING_SIZE.search(trace.message):
        return _build_failure(rank_exit, int(ExitCode.USER_ERROR), FailureClass.LAUNCH, trace.message + _SIZE_FIX, text)
    last_line = trace.message if trace else "" if rank_exit.status in _SILENT_STATUSES else _last_line(rank_exit.stderr)
    if (abort := _find_own_abort(rank_exit, trace)) is not None:
        last_line = abort.reason
    kind = _infer_class(rank_exit, code, last_line)
    if (gpu := _find_gpu_error(rank_exit, trace, abort, last_line)) is not None:
        return _build_failure(rank_exit, code, gpu.kind.failure_class, gpu.message, text)
    message = f"{describe(code)}: {last_line}" if last_line and (trace is None or rank_exit.status < 0) else last_line
    cause = find_external_cause(trace.chain) if trace is not None and kind is FailureClass.CODE else ""
    if (external := classify_external_error(cause)) is not None:
        return _build_failure(rank_exit, code, external, f"{message} (caused by {cause})", text)
    failure = _build_failure(rank_exit, code, kind, message or describe(code), text)
    return replace(failure, is_inconclusive=is_uninformative(last_line))


def _find_own_abort(rank_exit: RankExit, trace: ParsedTraceback | None) -> Abort | None:
    """Return the abort that ended the program, whose exit code a shell may have replaced, but not one of a helper."""
    has_raised = trace is not None and trace.message != "Aborted" and rank_exit.program_state != ExitState.RUNNING
    is_possible = _exit_code(rank_exit.status) == _ABORTED or (rank_exit.status > 0 and not has_raised)
    abort = find_abort(rank_exit.stderr) if is_possible else None
    has_own_error = trace is not None and not PEER_FAILURE.search(trace.message)
    is_teardown = abort is not None and abort.follows_exception and has_own_error
    return None if is_teardown else abort


def _find_gpu_error(
    rank_exit: RankExit, trace: ParsedTraceback | None, abort: Abort | None, last_line: str
) -> GpuError | None:
    """Return the GPU error that ended the program, but none that it has logged and survived."""
    if rank_exit.status in _SILENT_STATUSES:
        return None
    if reports_missing_device(last_line) and (warning := find_driver_warning(rank_exit.stderr)) is not None:
        return warning
    last = find_gpu_error(abort.text if abort else "") or find_gpu_error(trace.full_message if trace else last_line)
    is_aborted = abort is not None or _exit_code(rank_exit.status) == _ABORTED
    if last is not None and last.kind.is_sticky:
        return last
    if last is None and trace is not None and not is_aborted and not PEER_FAILURE.search(last_line):
        return None
    earlier = find_gpu_error(rank_exit.stderr)
    return earlier if earlier is not None and earlier.kind.is_sticky else last


def _infer_class(rank_exit: RankExit, code: int, last_line: str) -> FailureClass:
    external = classify_external_error(last_line)
    if code == ExitCode.STORAGE_ERROR or external is FailureClass.STORAGE:
        return FailureClass.STORAGE
    if code == ExitCode.USER_ERROR:
        return FailureClass.ENTRYPOINT
    if _MEMORY_ERROR.search(last_line):
        return FailureClass.OOM
    if PEER_FAILURE.search(last_line):
        return FailureClass.NETWORK
    return FailureClass.SIGNAL if rank_exit.status < 0 else external or FailureClass.CODE


def _is_oom_kill(rank_exit: RankExit, last_line: str) -> bool:
    """Return whether the OOM killer ended the rank or a child that it needed. The count alone may be an old kill."""
    return rank_exit.oom_kills > 0 and (
        rank_exit.status in (-signal.SIGKILL, 128 + signal.SIGKILL) or _KILLED_CHILD.search(last_line) is not None
    )


def _build_oom_failure(rank_exit: RankExit, code: int, traceback: str) -> Failure:
    limit = f" at the container's limit of {format_size(rank_exit.memory_limit)}" if rank_exit.memory_limit else ""
    message = "out of memory: killed by the kernel" + choose_wording(
        cluster=f"{limit}; raise spec.resources.limits.memory (run --memory) or reduce memory use",
        local="; use fewer workers or reduce memory use",
    )
    return replace(_build_failure(rank_exit, code, FailureClass.OOM, message, traceback), is_oom_kill=True)


def _describe_missing_program(rank_exit: RankExit, code: int) -> str | None:
    last_line = _last_line(rank_exit.stderr)
    if code in (_SHELL_NOT_EXECUTABLE, _SHELL_NOT_FOUND) or (code in (1, 2) and _NO_PROGRAM.search(last_line)):
        advice = choose_wording(
            cluster="check spec.command, spec.args and the image", local="check the command and the working directory"
        )
        return f"{last_line or describe(code)}; {advice}"
    return None


def _build_failure(rank_exit: RankExit, code: int, kind: FailureClass, message: str, traceback: str = "") -> Failure:
    return Failure(
        rank=rank_exit.rank,
        local_rank=rank_exit.local_rank,
        exit_code=code,
        failure_class=kind,
        message=message,
        traceback=traceback,
    )


def _with_step(rank_exit: RankExit, failure: Failure) -> Failure:
    return failure if failure.step is not None else replace(failure, step=rank_exit.step)


def _exit_code(status: int) -> int:
    return from_signal(-status) if status < 0 else status


def _last_line(stderr: str) -> str:
    return next((line.strip() for line in reversed(stderr.splitlines()) if line.strip()), "")
