"""Exit codes of the CLI. They reflect the job's result, so that scripts and CI can rely on them."""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from disttrain.sdk.job import Job


class CliExitCode(IntEnum):
    """The exit codes of all commands."""

    SUCCEEDED = 0
    FAILED = 1
    """The job failed, or was deleted while it was being followed."""
    REFUSED = 2
    """Invalid usage, an invalid file, no cluster, or an error from the API server."""
    INCONCLUSIVE = 3
    """`disttrain verify` has found no difference, but could not test or compare everything."""
    DEFECT = 70
    """An internal error of disttrain (EX_SOFTWARE)."""
    TIMEOUT = 124
    """The wait timed out. timeout(1) uses the same code."""
    INTERRUPTED = 130
    """The user pressed Ctrl-C. A job on a cluster keeps running, and a local one has saved and stopped."""
    TERMINATED = 143
    """A local job has saved and stopped after SIGTERM or SIGHUP."""


def for_job(job: Job | None) -> CliExitCode:
    """Return the exit code for a finished job. None stands for a deleted job."""
    return CliExitCode.SUCCEEDED if job is not None and job.succeeded else CliExitCode.FAILED
