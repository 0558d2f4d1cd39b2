"""The `verify` command, which tests whether a program recovers from faults without losing state."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import asdict, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from disttrain.cli import options, run, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from rich.table import Table

    from disttrain.sdk.run.options import JobOptions
    from disttrain.sdk.verify.runner import RunFunction, Verification


class VerifyOutput(StrEnum):
    """The formats of the report."""

    TABLE = "table"
    JSON = "json"


Steps = Annotated[int, typer.Option("--steps", metavar="N", help="Steps to run. A longer program is stopped.")]
Baseline = Annotated[
    bool,
    typer.Option(
        "--baseline",
        help="Also test SIGTERM, and compare all steps and the final weights with an undisturbed run. The script must "
        "be deterministic.",
    ),
]
Faults = Annotated[
    list[str] | None,
    typer.Option(
        "--fault",
        metavar="NAME",
        help="A fault to inject: kill-rank, kill-all, kill-rank-0, hang, nan, or with --baseline sigterm. Can be "
        "repeated. Defaults to the three kills.",
        show_default=False,
    ),
]
Workers = Annotated[
    int | None,
    typer.Option(
        "--workers",
        metavar="N",
        help="Number of workers. Defaults to 2, unless GPUs, a launcher, a job file or --processes-per-worker "
        "determine the ranks.",
        show_default=False,
    ),
]
Writable = Annotated[
    list[str] | None,
    typer.Option(
        "--writable",
        metavar="PATH",
        help="An absolute path that the script may change, such as a cache. Can be repeated.",
        show_default=False,
    ),
]
Timeout = Annotated[int, typer.Option("--timeout", metavar="SECONDS", min=1, help="Time after which the job fails.")]
Format = Annotated[VerifyOutput, typer.Option("--output", "-o", metavar="table|json", help="Output format.")]


def verify(
    command: run.Command = None,
    local: run.Local = False,
    steps: Steps = 20,
    baseline: Baseline = False,
    faults: Faults = None,
    workers: Workers = None,
    processes_per_worker: run.Processes = None,
    gpus: run.Gpus = None,
    cpus: run.Cpus = None,
    memory: run.Memory = None,
    runtime: run.Runtime = None,
    queue: run.Queue = None,
    image: run.Image = None,
    pip: run.Pip = None,
    env: run.Env = None,
    secrets: run.Secrets = None,
    volumes: run.Volumes = None,
    writable: Writable = None,
    timeout: Timeout = 3600,
    output: Format = VerifyOutput.TABLE,
    include: run.Include = None,
    exclude: run.Exclude = None,
    max_upload_size: run.MaxUploadSize = None,
    storage_size: run.StorageSize = None,
    storage_class: run.StorageClass = None,
    access_mode: run.AccessModeOption = None,
    claim: run.Claim = None,
    filename: run.File = None,
    entrypoint: run.Entrypoint = None,
    seed: run.Seed = None,
    resume_loops: run.ResumeLoops = None,
    compression: run.Compression = None,
    synchronization: run.Synchronization = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Test whether a training script recovers from faults without losing state.

    Example: disttrain verify --local --steps 20 -- python train.py

    The first steps run in a copy of the current directory, and ranks are killed three times. The steps that each
    recovery repeats must give the same losses, up to rounding.

    Exit codes: 0 passed, 1 a result differs or a recovery fails, 2 the script cannot be verified, 3 inconclusive.
    """
    import tempfile

    from disttrain.cli.cluster_run import show_notice
    from disttrain.local.directory import create_default_directory
    from disttrain.sdk.errors import BadInput
    from disttrain.sdk.run.options import MAX_UPLOAD_BYTES, JobOptions
    from disttrain.sdk.verify.runner import MIN_STEPS, Verdict, verify_program
    from disttrain_contract.verification import PlannedFault, VerificationPlan

    if steps < MIN_STEPS:
        raise BadInput(f"--steps is {steps}, which leaves no room for the faults", hint=f"use at least {MIN_STEPS}")
    known = [fault for fault in PlannedFault if baseline or fault is not PlannedFault.SIGTERM]
    if unknown := [name for name in faults or () if name not in known]:
        raise BadInput(f"--fault {unknown[0]} is unknown or needs --baseline", hint=f"use one of {', '.join(known)}")
    job = JobOptions(
        filename=filename,
        command=tuple(command or ()),
        entrypoint=entrypoint,
        image=image,
        workers=workers,
        processes_per_worker=processes_per_worker,
        gpus=gpus,
        cpus=cpus,
        runtime=runtime,
        queue=queue,
        memory=run.check_size("--memory", memory),
        env=tuple(env or ()),
        secrets=tuple(secrets or ()),
        volumes=tuple(volumes or ()),
        pip=tuple(text for text in pip or () if run.is_requirements_file(text)),
        packages=tuple(text for text in pip or () if not run.is_requirements_file(text)),
        include=tuple(include or ()),
        exclude=tuple(exclude or ()),
        max_upload_bytes=run.parse_size("--max-upload-size", max_upload_size) if max_upload_size else MAX_UPLOAD_BYTES,
        storage_size=run.check_size("--storage-size", storage_size),
        storage_class=storage_class,
        access_mode=access_mode and access_mode.value,
        claim=claim,
        seed=seed,
        resume_loops=resume_loops,
        compression=compression,
        synchronization=synchronization,
    )
    job = _apply_default_workers(job, is_local=local)
    with session.interrupt_on_signals(), tempfile.TemporaryDirectory(prefix="disttrain-") as temporary:
        if local:
            make_run = _prepare_local_runs(job, timeout, Path(temporary))
        else:
            from disttrain.sdk.verify.cluster import ClusterVerifier

            make_run = ClusterVerifier(session.client(kubeconfig, context, namespace), job, timeout, show_notice).run
        directory = create_default_directory("verify", session.now())
        show_notice(f"the logs are in {directory}")
        show_notice("the script starts several times, so switch off its uploads, such as push_to_hub")
        chosen = tuple(fault for fault in known if fault in (faults or ()))
        plan = VerificationPlan(steps=steps, faults=chosen, writable=tuple(writable or ()))
        report = verify_program(make_run, plan, directory, has_baseline=baseline)
    _print_report(report, directory, output)
    if report.verdict in (Verdict.IDENTICAL, Verdict.EQUIVALENT):
        return CliExitCode.SUCCEEDED
    return CliExitCode.INCONCLUSIVE if report.verdict is Verdict.INCONCLUSIVE else CliExitCode.FAILED


def _apply_default_workers(job: JobOptions, *, is_local: bool) -> JobOptions:
    """Use two workers if nothing determines the ranks, so that the recovery of a group is tested."""
    from disttrain_contract.launch_line import read_launch_line

    if job.workers is not None or job.processes_per_worker or job.gpus or job.filename:
        return job
    if job.command and not job.entrypoint and read_launch_line(job.command).launchers:
        return job
    if is_local and job.gpus is None:
        from disttrain.local.environment import list_gpus

        if list_gpus(os.environ):
            return job
    return replace(job, workers=2)


def _prepare_local_runs(job: JobOptions, timeout: float, temporary: Path) -> RunFunction:
    from disttrain.cli.local_run import load_job, require_linux

    require_linux()
    from disttrain.cli.cluster_run import show_notice
    from disttrain.local.environment import list_gpus
    from disttrain.local.options import adapt_options
    from disttrain.local.verify import LocalVerifier
    from disttrain.sdk.run.options import MAX_UPLOAD_BYTES

    # Unlike `run --local`, this command does use the options that select files.
    others = replace(job, include=(), exclude=(), max_upload_bytes=MAX_UPLOAD_BYTES)
    adapted = adapt_options(others, list_gpus(os.environ), detach=False)
    for notice in adapted.notices:
        show_notice(notice)
    os.environ.update(adapted.environment)
    return LocalVerifier(*load_job(adapted.options), job, timeout, temporary).run


def _print_report(report: Verification, directory: Path, output: VerifyOutput) -> None:
    import json

    from pydantic.alias_generators import to_camel

    from disttrain.sdk.escape import escape_control_chars

    if output is VerifyOutput.JSON:
        fields: dict[str, Any] = asdict(report, dict_factory=lambda pairs: {to_camel(k): v for k, v in pairs})
        print(json.dumps({"verdict": report.verdict, **fields, "directory": str(directory)}, indent=2))
        return
    console = session.out()
    session.show(console, _build_table(report))
    console.print()
    for line in _summarize(report):
        console.print(escape_control_chars(line), soft_wrap=True)


def _build_table(report: Verification) -> Table:
    from rich.table import Table

    from disttrain.cli.render.formatting import NONE

    titles = ("FAULT", "AFTER STEP", "METHOD", "REPEATED STEPS", "RESULT")
    grid = Table(*titles, box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim")
    for row in report.faults:
        grid.add_row(row.fault, str(row.after_step), row.method or NONE, str(row.lost_steps), row.verdict)
    return grid


def _summarize(report: Verification) -> Iterator[str]:
    yield from (f"{row.fault}: {' '.join(row.detail.split())}" for row in report.faults if row.detail)
    if not report.faults:
        yield f"The program ended before a fault could follow a save. Add --resume-loops, or --steps {report.steps}."
    elif report.untested:
        yield f"Not tested in {report.steps} steps: {', '.join(report.untested)}."
    if report.recoverable == "False":
        yield f"Recoverable is False, because {report.recoverable_message}"
    if report.recovery_exact == "False":
        yield f"RecoveryExact is False: {report.recovery_message}"
    yield f"Result: {report.verdict}"
