"""Decides whether the argument of `describe`, `logs`, `stacks` or `debug` names a local run."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from disttrain.sdk.job import Job

Name = Annotated[
    str,
    typer.Argument(metavar="JOB", help="Name of the job, or the output directory of a local run.", show_default=False),
]
Local = Annotated[bool, typer.Option("--local", help="Use the latest local run of this name in ./disttrain-runs.")]


def find_local_run(name: str, is_local: bool, *cluster_options: object) -> Path | None:
    """Return the output directory that the argument names, or None if it names a job on a cluster.

    Args:
        name: The argument. A job's name cannot contain a slash, but it may equal the name of a directory.
        is_local: Whether --local was given.
        cluster_options: The values of the options that only a cluster has.

    Raises:
        BadInput: The argument must name a local run, but does not.
    """
    from disttrain.cli import session
    from disttrain.local import directory
    from disttrain.sdk.errors import BadInput

    is_path = "/" in name or name in (".", "..")
    if any(cluster_options):
        if is_local or is_path:
            raise BadInput(f"{name} names a local run, but an option is for a cluster", hint="remove that option")
        return None
    if is_local and not is_path:
        return directory.find_default_directory(name)
    if name and directory.has_job(Path(name)):
        if not is_path:
            session.note(f"this is the local run in ./{name}; for a job of that name on the cluster, add -n NAMESPACE")
        return Path(name)
    if is_path:
        raise BadInput(
            f"{name} is not the output directory of a local run, or you may not read it",
            hint="`disttrain run --local` prints that directory when it starts",
        )
    return None


def read_local_job(output_dir: Path) -> Job:
    """Return the job of a local run. Raises BadInput if its file is missing or damaged."""
    from disttrain.local import directory
    from disttrain.sdk.errors import BadInput
    from disttrain.sdk.job import Job

    try:
        job = Job(directory.read_job(output_dir) or {})
        if not job.uid:
            raise ValueError("it has not written its job")
    except (OSError, ValueError, LookupError, AttributeError, TypeError) as error:
        raise BadInput(f"cannot read the run in {output_dir}: {error}") from error
    return job
