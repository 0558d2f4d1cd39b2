"""Writes the agent's final report as the container's termination message.

The kubelet copies the message into the pod's status, so the operator learns the outcome even if it was not connected.
"""

from __future__ import annotations

import os
import traceback
from pathlib import PurePosixPath

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from disttrain_contract.paths import TERMINATION_LOG_BYTES
from disttrain_contract.truncation import encode_within
from disttrain_runtime.system.redaction import redact_report


def write_termination_message(report: Report, path: PurePosixPath) -> None:
    """Write the report to the file that the kubelet has created. Errors, including a missing file, are ignored."""
    _write_message(encode_within(redact_report(report), TERMINATION_LOG_BYTES).encode(), path)


def write_provisional_message(path: PurePosixPath) -> None:
    """Keep the kubelet from reporting the end of the log if the agent crashes before it has written its report."""
    _write_message(b"the agent has ended without a report. See the pod's log", path)


def _write_message(data: bytes, path: PurePosixPath) -> None:
    try:
        fd = os.open(path, os.O_WRONLY | os.O_TRUNC)  # Without O_CREAT: outside a pod, there is no reader.
    except OSError:
        return
    try:
        os.write(fd, data)
    except OSError:
        pass
    finally:
        os.close(fd)


def build_misconfiguration_report(error: Exception) -> Report:
    """Build the report for a pod whose environment or working directory is unusable, which a restart cannot fix."""
    message = f"the worker pod is misconfigured: {error}"
    return build_failed_report(ExitCode.USER_ERROR, FailureClass.ENTRYPOINT, message, "")


def build_internal_error_report(error: BaseException, incarnation: int) -> Report:
    """Build the report for an unexpected exception in the agent."""
    message = f"the agent failed because of a bug in disttrain: {type(error).__name__}: {error}"
    text = "".join(traceback.format_exception(error))
    return build_failed_report(ExitCode.AGENT_ERROR, FailureClass.CODE, message, text, incarnation)


def build_failed_report(code: ExitCode, kind: FailureClass, message: str, trace: str, incarnation: int = 0) -> Report:
    """Build the report for a failure of the pod as a whole."""
    failure = Failure(rank=0, local_rank=0, exit_code=int(code), failure_class=kind, message=message, traceback=trace)
    return Report(incarnation=incarnation, state=AgentState.FAILED, failure=failure)
