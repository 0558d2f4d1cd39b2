"""The decisions behind `Client.train` and the methods that have the names of Kubeflow's `TrainerClient`."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from disttrain.sdk.errors import BadInput, JobFailed
from disttrain.sdk.function import SCRIPT_NAME, build_script
from disttrain.sdk.job import Job
from disttrain.sdk.pending import explain_job
from disttrain.sdk.run.options import JobOptions, make_name_prefix
from disttrain_contract import env

logger = logging.getLogger(__name__)

STATUSES = ("Created", "Running", "Suspended", "Complete", "Succeeded", "Failed")
"""The statuses that `wait_for_job_status` accepts. Complete is Kubeflow's name for Succeeded."""
_BLOCKING_REASONS = frozenset(
    {"Unschedulable", "SchedulingGated", "PodRefused", "ClaimRefused", "CreateContainerConfigError", "WaitingForSource"}
)
"""The reasons whose message is logged if there is no advice for it. Others also occur during a normal start."""
_RESOURCES = {"cpu": "cpus", "memory": "memory", "gpu": "gpus", "nvidia.com/gpu": "gpus"}


def check_outside_job(environment: Mapping[str, str]) -> None:
    """Raise BadInput in a rank, where each rank and each restart would submit another job."""
    if env.INCARNATION in environment:
        raise BadInput(
            "train was called inside a running job, where every rank would submit another job",
            hint="run the script that calls train with plain python, and put the call below "
            '`if __name__ == "__main__":`',
        )


def choose_argument[T](name: str, value: T | None, alias: str, alias_value: T | None) -> T | None:
    """Return the value of an argument that has two names. Raises BadInput if both are given."""
    if value is not None and alias_value is not None:
        raise BadInput(f"{name} and {alias} mean the same", hint="pass only one of them")
    return alias_value if value is None else value


def merge_resources(given: Mapping[str, object], resources_per_node: Mapping[str, object]) -> dict[str, object]:
    """Return `cpus`, `memory` and `gpus` as `JobOptions` takes them, from these arguments or from Kubeflow's."""
    merged = dict(given)
    for key, amount in resources_per_node.items():
        if (name := _RESOURCES.get(key)) is None:
            raise BadInput(
                f"resources_per_node has the key {key!r}, but only cpu, memory and gpu are supported",
                hint="put other resources in spec.resources of a job file, and pass options=JobOptions(filename=...)",
            )
        merged[name] = choose_argument(name, merged[name], f"resources_per_node[{key!r}]", amount)
    amounts = {name: str(amount) for name, amount in merged.items() if amount is not None}
    if not amounts.get("gpus", "0").isdecimal():
        raise BadInput(f"each worker would have {amounts['gpus']} GPUs", hint="use a whole number")
    return {name: int(amount) if name == "gpus" else amount for name, amount in amounts.items()}


def to_strings(name: str, values: Sequence[str] | None) -> tuple[str, ...]:
    """Return a list argument as a tuple. Raises BadInput for a string, whose characters would become the items."""
    if isinstance(values, str):
        raise BadInput(f"{name} must be a list of strings", hint=f"write {name}=[{values!r}]")
    return tuple(values or ())


def build_variables(variables: Mapping[str, object], pip_index_urls: Sequence[str]) -> tuple[str, ...]:
    """Return the job's variables as `NAME=VALUE`, with the variables that select pip's indexes."""
    indexes = {"PIP_INDEX_URL": " ".join(pip_index_urls[:1]), "PIP_EXTRA_INDEX_URL": " ".join(pip_index_urls[1:])}
    merged = {**variables, **{name: value for name, value in indexes.items() if value}}
    return tuple(f"{name}={value}" for name, value in merged.items())


def build_options(
    func: Callable[..., object],
    func_args: Mapping[str, Any] | None,
    directory: str | Path | None,
    options: JobOptions | None,
    settings: Mapping[str, Any],
) -> JobOptions:
    """Return the options of a run that calls a function. The settings that are neither None nor empty replace others.

    Raises:
        BadInput: The function cannot be sent, or `options` names another program.
    """
    base = options or JobOptions()
    if base.command or base.entrypoint:
        raise BadInput("options has a command or an entrypoint, but train runs func", hint="use Client.run instead")
    variables = (*base.env, *settings.get("env", ()))  # A later value of a variable wins.
    script = build_script(func, func_args)
    # The current directory is the default of JobOptions, but a function needs none.
    uploaded = directory or (base.directory if base.directory != JobOptions().directory else None)
    return replace(
        base,
        command=("python", SCRIPT_NAME),
        name_prefix=base.name_prefix or make_name_prefix(func.__name__),
        directory=Path(uploaded).expanduser() if uploaded else None,
        extra_files={**base.extra_files, SCRIPT_NAME: script.encode()},
        **{name: value for name, value in {**settings, "env": variables}.items() if value not in (None, ())},
    )


class StatusWaiter:
    """Decides when a wait for a status ends, and logs each reason why the job cannot start once.

    Args:
        status: One or several of `STATUSES`.
    """

    def __init__(self, status: str | Collection[str]) -> None:
        self._wanted = frozenset([status] if isinstance(status, str) else status)
        if not self._wanted or not self._wanted <= set(STATUSES):
            raise BadInput(f"cannot wait for {sorted(self._wanted)}", hint=f"use one of {', '.join(STATUSES)}")
        self._logged: set[str] = set()

    def is_reached(self, job: Job) -> bool:
        """Return whether the wait is over. Raises JobFailed if it never will be."""
        if has_status(job, self._wanted):
            return True
        admitted = job.condition("Admitted")
        rejection = [admitted.message] if admitted is not None and admitted.status == "False" else []
        cause = job.wait_condition
        reported = [cause.message] if cause is not None and cause.reason in _BLOCKING_REASONS else []
        for advice in rejection or explain_job(job) or reported:
            if advice not in self._logged:
                self._logged.add(advice)
                logger.warning("job %s is %s: %s", job.name, job.state, advice)
        return False


def has_status(job: Job, wanted: Collection[str]) -> bool:
    """Return whether a job has one of these statuses. A job that has succeeded also counts as Running.

    Raises:
        JobFailed: The job has ended in another way.
    """
    current = {
        "Created": True,
        "Running": job.is_condition_true("Running") or job.succeeded,
        "Suspended": job.suspended,
        "Complete": job.succeeded,
        "Succeeded": job.succeeded,
        "Failed": job.failed,
    }
    if any(current[status] for status in wanted):
        return True
    if job.finished and (outcome := job.condition("Failed" if job.failed else "Succeeded")) is not None:
        last = job.status.recovery.last if job.failed and job.status.recovery is not None else None
        traceback = f"\n{last.traceback.rstrip()}" if last is not None and last.traceback else ""
        verb = "failed" if job.failed else "succeeded"
        raise JobFailed(
            f"job {job.name!r} has {verb} ({outcome.reason}): {outcome.message}{traceback}",
            hint=f"see disttrain describe {job.name} -n {job.namespace}",
        )
    return False


def parse_step(step: str, processes: int) -> frozenset[int]:
    """Return the ranks of a worker that is named as in Kubeflow, such as `node-0`."""
    if (match := re.fullmatch(r"node-(\d+)", step)) is None:
        raise BadInput(f"there is no step {step!r}", hint="use node-N for worker N, or None for all lines")
    return frozenset(range(int(match[1]) * processes, (int(match[1]) + 1) * processes))
