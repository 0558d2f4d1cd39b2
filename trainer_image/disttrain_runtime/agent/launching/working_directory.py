"""Applies `spec.workingDir`. The agent enters the directory, and all processes of the job inherit it.

The container's own `workingDir` is not used. It cannot refer to variables, and the container runtime would create a
missing directory as root, so that the job could not write to it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_contract.env import WorkerEnv
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.system.durable import ensure_directory
from disttrain_runtime.system.wording import choose_wording

_VARIABLE = re.compile(r"\$\((\w+)\)")


def find_working_directory(worker: WorkerEnv, environment: Mapping[str, str]) -> Path | None:
    """Return the job's working directory, and create it if necessary. None stands for the image's WORKDIR.

    A relative `spec.workingDir` starts at the copy of `spec.source`, if the job has one.

    Raises:
        ValueError: If it refers to an unset variable, or cannot be created.
    """
    job_dir = get_job_directory(worker)
    source = Path(job_dir, paths.WORK) if job_dir is not None and worker.run.source is not None else None
    if worker.run.working_dir is None:
        return source
    variables = {**environment, **({env.JOB_DIR: str(job_dir)} if job_dir else {})}
    try:
        directory = (source or Path.cwd()) / _VARIABLE.sub(lambda match: variables[match[1]], worker.run.working_dir)
        ensure_directory(directory)
    except KeyError as error:
        raise ValueError(f"spec.workingDir refers to $({error.args[0]}), which is not set") from None
    except OSError as error:
        raise _describe_error(error) from None
    return directory


def enter_working_directory(worker: WorkerEnv, environment: Mapping[str, str]) -> None:
    """Change to the job's working directory. Raises ValueError if that is not possible."""
    if (directory := find_working_directory(worker, environment)) is not None:
        try:
            os.chdir(directory)
        except OSError as error:
            raise _describe_error(error) from None


def _describe_error(error: OSError) -> ValueError:
    places = choose_wording(
        cluster="in the image or on a volume, or one below $(DISTTRAIN_JOB_DIR) or /scratch",
        local="on this machine, or one below $(DISTTRAIN_JOB_DIR)",
    )
    return ValueError(
        f"user {os.getuid()} cannot create or enter spec.workingDir ({error}). Use a directory that exists {places}"
    )
