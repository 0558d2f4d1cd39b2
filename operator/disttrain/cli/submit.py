"""The commands `submit` and `follow`."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from disttrain.sdk import Job, Submitted
    from disttrain.sdk.cluster import ClusterClient

DryRun = Annotated[
    bool, typer.Option("--dry-run", help="Validate the job on the API server without changing anything.")
]
Follow = Annotated[
    bool | None,
    typer.Option(
        "--follow/--no-follow", help="Follow the job until it finishes. The default on a terminal.", show_default=False
    ),
]
Force = Annotated[
    bool, typer.Option("--force-conflicts", help="Take ownership of fields that another manager has set.")
]
Fresh = Annotated[
    bool,
    typer.Option(
        "--fresh",
        help="Start from step 0, and keep earlier checkpoints and the program's own saves under another name "
        "(spec.checkpoint.resume: Never).",
    ),
]


def submit(
    filename: options.File,
    follow: Follow = None,
    dry_run: DryRun = False,
    force_conflicts: Force = False,
    fresh: Fresh = False,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Create a job from a file, or update an existing job.

    When the job is followed, the exit code is its result: 0 succeeded, 1 failed, 2 rejected, 130 interrupted (the job
    keeps running).
    """
    from disttrain.sdk import manifest
    from disttrain.sdk.errors import BadInput

    job = manifest.read(filename)
    file_namespace = (job.get("metadata") or {}).get("namespace") if isinstance(job.get("metadata"), dict) else None
    if namespace and file_namespace and file_namespace != namespace:
        raise BadInput(
            f"{filename} specifies namespace {file_namespace!r}, but --namespace is {namespace!r}",
            hint="specify the namespace only once",
        )
    client = session.client(kubeconfig, context, namespace or file_namespace)
    submitted = client.submit(job, dry_run=dry_run, force_conflicts=force_conflicts, fresh=fresh)
    _print_result(submitted, dry_run)
    if dry_run:
        return CliExitCode.SUCCEEDED
    if follow is None:
        follow = session.out().is_interactive
    if follow:
        return watch(client, submitted.job.name)
    if submitted.created:
        session.err().print(
            f"to follow it: {session.prog()} follow {submitted.job.name}{session.in_namespace(submitted.job)}"
        )
    return CliExitCode.SUCCEEDED


def follow(
    name: options.Name,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Watch a job until it finishes, and exit with its result."""
    return watch(session.client(kubeconfig, context, namespace), name)


def watch(client: ClusterClient, name: str) -> int:
    """Display the job until it finishes or is deleted, and return the exit code."""
    from disttrain.cli.follow import FollowView, summary, wait_for_stored_step
    from disttrain.sdk.updates import JobDeleted

    console = session.out()
    view = FollowView(console)
    try:
        with view, closing(client.watch(name)) as updates:
            for update in updates:
                view.show(update)
                if isinstance(update, JobDeleted):
                    return CliExitCode.FAILED
                if view.job is not None and view.job.finished:
                    break
    except KeyboardInterrupt:  # Handled after the view has closed, because closing it erases the lines below it.
        return _interrupted(view.job, name)
    summary(view.job and wait_for_stored_step(client, view.job), console, session.prog())
    return CliExitCode.SUCCEEDED if view.job is not None and view.job.succeeded else CliExitCode.FAILED


def _interrupted(job: Job | None, name: str) -> int:
    command = f"{session.prog()} follow {name}{session.in_namespace(job) if job is not None else ''}"
    session.err().print(f"the job keeps running; to follow it again: {command}")
    return CliExitCode.INTERRUPTED


def _print_result(submitted: Submitted, dry_run: bool) -> None:
    from disttrain.sdk.job import format_delete_options

    outcome = "created" if submitted.created else "changed" if submitted.changed else "unchanged"
    job = submitted.job
    console = session.err()
    console.print(f"disttrainjob {job.name} {outcome}" + (" (dry run)" if dry_run else ""))
    if job.finished and not submitted.changed:
        delete = f"{session.prog()} delete {job.name}{session.in_namespace(job)} {format_delete_options(job)}"
        can_resume = job.has_managed_checkpoints and job.spec.get("checkpoint")
        fresh = " (with --fresh to start from step 0)" if can_resume else ""
        console.print(f"it has already {job.state.lower()}; to run it again: {delete}, then submit it{fresh}")
