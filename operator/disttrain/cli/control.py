"""The commands `suspend`, `resume`, `delete` and `wait`."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import exits, options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from disttrain.sdk import Job


class WaitTarget(StrEnum):
    """The states that `wait` can wait for."""

    FINISHED = "finished"
    RUNNING = "running"
    SUSPENDED = "suspended"
    DELETE = "delete"


KeepClaim = Annotated[
    bool, typer.Option("--keep-claim", help="Keep the claim although the job has whenDeleted: Delete.")
]
WaitFor = Annotated[
    WaitTarget,
    typer.Option(
        "--for",
        metavar="finished|running|suspended|delete",
        help="State to wait for. With finished, the exit code is the job's result.",
    ),
]


def suspend(
    name: options.Name,
    wait: options.Wait = False,
    timeout: options.Timeout = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Suspend a job after saving a checkpoint."""
    client = session.client(kubeconfig, context, namespace)
    if (job := client.get_job(name)).finished or (job := client.suspend(name)).finished:
        session.err().print(f"job {name} has already {job.state.lower()}, so there is nothing to suspend")
        return CliExitCode.REFUSED
    if wait:
        latest = client.wait_until(name, until=lambda j: j.suspended or j.finished, timeout=timeout)
        if latest is None:
            return _report_deleted(name)
        if latest.finished:
            session.err().print(f"job {name} {latest.state.lower()} before it was suspended")
            return CliExitCode.REFUSED
    session.out().print(f"disttrainjob {name} {'suspended' if wait else 'is being suspended'}")
    return CliExitCode.SUCCEEDED


def resume(
    name: options.Name,
    wait: options.Wait = False,
    timeout: options.Timeout = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Resume a suspended job from its checkpoint."""
    from disttrain.sdk.job import format_delete_options

    client = session.client(kubeconfig, context, namespace)
    if (job := client.resume(name)).finished:
        command = f"{session.prog()} delete {name}{session.in_namespace(job)} {format_delete_options(job)}"
        session.err().print(
            f"job {name} has already {job.state.lower()}; delete it and submit it again (its checkpoints are kept): "
            f"{command}"
        )
        return CliExitCode.REFUSED
    if wait:
        latest = client.wait_until(name, until=_is_running, timeout=timeout)
        if latest is None:
            return _report_deleted(name)
        if latest.failed:
            session.err().print(
                f"job {name} failed while resuming; see {session.prog()} describe {name}{session.in_namespace(latest)}"
            )
            return CliExitCode.FAILED
    session.out().print(f"disttrainjob {name} {'resumed' if wait else 'is being resumed'}")
    return CliExitCode.SUCCEEDED


def delete(
    name: options.Name,
    keep_claim: KeepClaim = False,
    wait: options.Wait = False,
    timeout: options.Timeout = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Delete a job and its pods, but keep its checkpoints unless its spec says otherwise."""
    from disttrain.cli.render.advice import describe_resume_condition

    client = session.client(kubeconfig, context, namespace)
    if keep_claim:
        client.keep_claim(client.get_job(name))
    job = client.delete_job(name, wait=wait, timeout=timeout)
    session.out().print(f"disttrainjob {name} {'deleted' if wait else 'is being deleted'}")
    if job.deletes_claim:
        session.err().print(f"claim {job.claim_name} is deleted with it (whenDeleted), unless something else uses it")
    elif claim := job.claim_name:
        # A named claim may also hold the checkpoints of other jobs.
        is_dedicated = not job.spec["checkpoint"]["volume"].get("claimName")
        remove = (
            f"kubectl delete pvc {claim} -n {job.namespace}"
            if is_dedicated
            else f"delete the directory {job.name} on it"
        )
        session.err().print(
            f"its checkpoints remain in claim {claim}, and a job of the same name resumes from them"
            f"{describe_resume_condition(job)}; to remove them: {remove}"
        )
    elif job.storage_url:
        session.err().print(
            f"its files remain in {job.storage_url}, and a job of the same name resumes from them"
            f"{describe_resume_condition(job)}; to remove them, delete that prefix in the bucket; to list them: "
            f"disttrain ls {job.name} -n {job.namespace} --storage {job.storage_url} --secret SECRET"
        )
    return CliExitCode.SUCCEEDED


def wait(
    name: options.Name,
    target: WaitFor = WaitTarget.FINISHED,
    timeout: options.Timeout = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Wait for a job without printing anything."""
    from disttrain.sdk.errors import NotFound

    client = session.client(kubeconfig, context, namespace)
    try:
        job = client.wait_until(name, until=_PREDICATES[target], timeout=timeout)
    except NotFound:
        if target is WaitTarget.DELETE:
            return CliExitCode.SUCCEEDED
        raise
    except KeyboardInterrupt:
        session.err().print("the job keeps running")
        return CliExitCode.INTERRUPTED
    if target is WaitTarget.DELETE:
        return CliExitCode.SUCCEEDED
    if job is None:
        return _report_deleted(name)
    if target is WaitTarget.FINISHED:
        return exits.for_job(job)
    return CliExitCode.FAILED if job.finished and not _has_reached(target, job) else CliExitCode.SUCCEEDED


def _is_running(job: Job) -> bool:
    return job.is_condition_true("Running") or job.finished


def _has_reached(target: WaitTarget, job: Job) -> bool:
    """Return whether a finished job has been in the awaited state. A job that succeeded must have run."""
    return target is WaitTarget.RUNNING and job.succeeded


_PREDICATES: dict[WaitTarget, Callable[[Job], bool]] = {
    WaitTarget.FINISHED: lambda job: job.finished,
    WaitTarget.RUNNING: _is_running,
    WaitTarget.SUSPENDED: lambda job: job.suspended or job.finished,
    WaitTarget.DELETE: lambda job: False,
}


def _report_deleted(name: str) -> int:
    session.err().print(f"job {name} was deleted while waiting")
    return CliExitCode.FAILED
