"""Runs the agent from container start to exit code, and reports the failures of the agent itself.

`__main__` calls `run_agent`. An invalid pod configuration or a bug in the agent ends up in the pod's log and
in its termination message.
"""

from __future__ import annotations

import asyncio
import importlib
import traceback
from collections.abc import Mapping, Sequence

from disttrain_contract.agent_protocol import Report
from disttrain_contract.env import LogFormat, WorkerEnv
from disttrain_contract.exits import ExitCode
from disttrain_contract.features import DISABLE_VARIABLE, describe_mistake
from disttrain_contract.names import UPLOAD_INDEX
from disttrain_runtime.agent.app import App, PodPaths
from disttrain_runtime.agent.launching.launch import build_rank_command
from disttrain_runtime.agent.launching.working_directory import enter_working_directory
from disttrain_runtime.agent.reporting.output import AGENT_PREFIX, write_stdout
from disttrain_runtime.agent.reporting.termination import (
    build_internal_error_report,
    build_misconfiguration_report,
    write_provisional_message,
    write_termination_message,
)


def run_agent(environment: Mapping[str, str], pod_paths: PodPaths, early_signals: Sequence[int] = ()) -> int:
    """Run the agent until the pod is done, and return the container's exit code.

    The event loop is not closed. The process exits next, and closing would wait for threads that may be blocked on a
    hung volume or name server.

    Args:
        environment: The container's environment.
        pod_paths: The files that the kubelet provides.
        early_signals: Signals that arrived while the agent was being imported.
    """
    try:
        worker = WorkerEnv.from_env(environment)
        if not build_rank_command(worker.run):
            raise LookupError("neither an entrypoint nor a command is given")
        if worker.workers != 1 and not worker.operator_url:
            raise LookupError(f"a job of {worker.workers} workers needs an operator, but no operator URL is set")
        if mistake := describe_mistake(environment.get(DISABLE_VARIABLE, "")):
            raise ValueError(mistake)
        if _needs_preparation(worker):
            from disttrain_runtime.agent.preparation.job import prepare_pod  # Other jobs save its imports.

            prepared = prepare_pod(worker, environment, pod_paths.token_file, early_signals)
            if isinstance(prepared, Report):
                write_termination_message(prepared, pod_paths.termination_log)
                return prepared.failure.exit_code if prepared.failure is not None else ExitCode.STOPPED
            if worker.worker_index == UPLOAD_INDEX:
                return ExitCode.DONE
            environment = prepared
        enter_working_directory(worker, environment)
    except (LookupError, TypeError, ValueError) as error:
        return _report_agent_failure(build_misconfiguration_report(error), pod_paths)
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop.run_until_complete(_run_app(worker, pod_paths, environment, early_signals))


def _needs_preparation(worker: WorkerEnv) -> bool:
    """Return whether the job's directory must get files or has outputs, or may have saves that must be set aside."""
    run = worker.run
    sets_saves_aside = bool(worker.checkpoint_mount) and run.checkpoint.sets_aside_earlier_saves
    return run.source is not None or run.pip is not None or bool(run.inputs or run.outputs) or sets_saves_aside


async def _run_app(
    worker: WorkerEnv, pod_paths: PodPaths, environment: Mapping[str, str], early_signals: Sequence[int]
) -> int:
    # Python 3.15 imports parts of `dataclasses` and `traceback` on first use, which fails without a free descriptor.
    importlib.import_module("copy")
    traceback.format_stack(limit=1)
    try:
        app = App(worker, pod_paths, environment)
    except ImportError as error:  # The operator client and its dependencies are imported late.
        return _report_agent_failure(build_misconfiguration_report(error), pod_paths)
    except Exception as error:
        return _report_agent_failure(build_internal_error_report(error, 0), pod_paths)
    if worker.run.log_format == LogFormat.RAW:  # The operator could not tell the training's lines from the agent's.
        write_provisional_message(pod_paths.termination_log)
    try:
        return await app.run(early_signals)
    except Exception as error:
        app.kill_ranks()
        return _report_agent_failure(build_internal_error_report(error, app.report.incarnation), pod_paths)
    finally:
        app.flush_logs()


def _report_agent_failure(report: Report, pod_paths: PodPaths) -> int:
    """Print the failure, write the termination message and return the exit code."""
    failure = report.failure
    if failure is None:
        raise ValueError("the report of a failed agent must contain a failure")
    # The log handler may not exist yet.
    write_stdout("", f"{AGENT_PREFIX}{failure.message}\n{failure.traceback}".encode(errors="replace"))
    write_termination_message(report, pod_paths.termination_log)
    return failure.exit_code
