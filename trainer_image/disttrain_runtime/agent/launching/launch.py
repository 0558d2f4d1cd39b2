"""Builds the command line and the environment of ranks and the fork server.

Values that the user sets in the container override the defaults here, except for a rank's position in its group.
"""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import PurePosixPath

from disttrain_contract import env, paths
from disttrain_contract.agent_protocol import Membership
from disttrain_contract.env import LaunchMode, RunConfig, WorkerEnv
from disttrain_contract.features import DISABLE_VARIABLE, Feature
from disttrain_contract.launchers import PYTHON, add_torchrun_options, parse_launcher, torchrun_env
from disttrain_contract.state_source import StateSource
from disttrain_contract.strategy import runtime_modules
from disttrain_contract.topology import rank_env, rank_of
from disttrain_runtime.agent.launching.python_command import can_fork, parse_python_command
from disttrain_runtime.instrumentation import SITE_DIRECTORY
from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.system.allocator import DEFAULT_MMAP_THRESHOLD
from disttrain_runtime.system.devices import add_driver_path
from disttrain_runtime.torch_compat.lazy import COMPILER_MODULE

WORKER_MODULE = "disttrain_runtime.worker"
PRELOAD = (WORKER_MODULE, COMPILER_MODULE)
"""The modules that the fork server imports for a task, before the packages of its entrypoint.

The first optimizer step always imports torch._dynamo, which takes half as long again as torch itself.
"""
SCRIPT_MODULE = "disttrain_runtime.agent.forkserver.script"
SCRIPT_PRELOAD = (SCRIPT_MODULE, "torch", COMPILER_MODULE)
"""The modules that it imports for a script: only the parts of torch that do not depend on when they are imported."""
MALLOC_ENV = {"MALLOC_TRIM_THRESHOLD_": str(1 << 40), "MALLOC_MMAP_THRESHOLD_": str(DEFAULT_MMAP_THRESHOLD)}
"""Keeps glibc from returning the memory of each step to the kernel.

With the defaults, the resulting page faults take up to a third of a CPU step, depending on the address layout. The trim
threshold is never reached. The mmap threshold is the largest that glibc accepts; larger tensors use huge pages.
"""
_VARIABLE_REFERENCE = re.compile(r"(\$)?\$\(([A-Za-z_][\w.-]*)\)")


@dataclass(frozen=True, slots=True)
class RankSpec:
    """How to start one rank process."""

    rank: int
    local_rank: int
    argv: tuple[str, ...]
    environment: Mapping[str, str]
    is_forkable: bool = True
    """False for a command that runs once in the pod. A fork server may exist for the ranks of its launcher."""


def build_rank_command(run: RunConfig) -> tuple[str, ...]:
    """Return the command of a rank: the worker module for a task, or else the user's command, without a shell."""
    if run.entrypoint is not None:
        return (sys.executable, "-m", WORKER_MODULE)
    return run.launched_command or (*run.command, *run.args)


def select_preload_modules(run: RunConfig, path: str | None) -> tuple[str, ...]:
    """Return the modules for the fork server to import, or nothing if the job's ranks cannot be forked.

    Args:
        run: The job's run configuration.
        path: The PATH in which the command is looked up.
    """
    if run.entrypoint is not None:
        return (*PRELOAD, *runtime_modules(run.strategy))
    if run.launch == LaunchMode.PER_POD or not can_fork(build_rank_command(run), path, find_interpreter(run)):
        return ()
    return SCRIPT_PRELOAD


def find_interpreter(run: RunConfig) -> str:
    """Return the interpreter of the fork server: the one that a launcher has chosen, or else the agent's own."""
    program = PurePosixPath(run.launched_command[0] if run.launched_command else "")
    return str(program) if program.is_absolute() and PYTHON.fullmatch(program.name) else sys.executable


def build_base_environment(worker: WorkerEnv, processes: int, base: Mapping[str, str]) -> dict[str, str]:
    """Return the part of the ranks' environment that is known before there is a group.

    The fork server starts with it.
    """
    specific = {} if worker.run.entrypoint is not None else _launcher_defaults(worker.run)
    return (
        build_default_environment(processes)
        | specific
        | dict(base)
        | add_driver_path(base)
        | _instrumentation_env(worker.run, base)
        | worker.to_env()
    )


def _instrumentation_env(run: RunConfig, base: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make every Python process of a command load our `sitecustomize` module."""
    if run.entrypoint is not None or run.instrumentation == env.InstrumentationLevel.NONE:
        return {}
    path = ":".join(filter(None, [SITE_DIRECTORY, base.get("PYTHONPATH")]))
    loops = {env.RESUME_LOOPS: "1"} if run.resume_loops else {}
    return {"PYTHONPATH": path, env.INSTRUMENTATION: str(run.instrumentation), **loops}


def _launcher_defaults(run: RunConfig) -> dict[str, str]:
    """Keep torchrun from killing its workers 30 s after SIGTERM. A variable also reaches a torchrun behind a shell."""
    return {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": str(math.ceil(run.grace_seconds))}


def filter_static_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are the same for every rank of every incarnation.

    The interpreter and libraries read them at load time, so a rank can be forked only if they match the fork server's.
    """
    return {k: v for k, v in environment.items() if not env.is_reserved(k)}


def build_rank_specs(
    worker: WorkerEnv, members: Membership, group_rank: int, base: Mapping[str, str]
) -> list[RankSpec]:
    """Return the specs of this pod's processes in one incarnation: one per rank, or one for a PerPod command.

    Args:
        worker: The pod's configuration.
        members: The group.
        group_rank: The pod's position in the group.
        base: The container's environment.
    """
    if worker.run.launch == LaunchMode.PER_POD:
        return [_build_pod_spec(worker, members, group_rank, base)]
    argv = build_rank_command(worker.run)
    position = torchrun_env(members, group_rank)
    launcher_env = {} if worker.run.launched_command or _is_training_script(argv) else position
    specs = []
    for local_rank in range(members.processes_per_worker):
        environment = _build_rank_environment(worker, members, group_rank, local_rank, base)
        rank = rank_of(group_rank, local_rank, members.processes_per_worker)
        command = argv
        if worker.run.entrypoint is None:  # The user's command may refer to variables.
            command = tuple(expand_variables(argument, environment | position) for argument in argv)
        specs.append(RankSpec(rank, local_rank, command, environment | launcher_env))
    return specs


def _build_pod_spec(worker: WorkerEnv, members: Membership, group_rank: int, base: Mapping[str, str]) -> RankSpec:
    """Return the spec of a command that runs once in each pod. As in a PyTorchJob, RANK and WORLD_SIZE count pods."""
    # The agent can restart only the processes that it has started itself.
    worker = replace(worker, run=replace(worker.run, recovers_from_memory=False))
    environment = _build_rank_environment(worker, members, group_rank, 0, base)
    # These variables would tell a library that a launcher has already started the ranks.
    for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID"):
        del environment[name]
    environment |= {"RANK": str(group_rank), "NODE_RANK": str(group_rank), "WORLD_SIZE": str(members.workers)}
    position = torchrun_env(members, group_rank)
    argv = tuple(expand_variables(argument, environment | position) for argument in build_rank_command(worker.run))
    if not replaces_launchers(worker.run):
        if worker.run.independent_workers:
            position = {"PET_NPROC_PER_NODE": position["PET_NPROC_PER_NODE"]}
        if (call := parse_launcher(argv)) is not None and call.name == "torchrun":
            argv = add_torchrun_options(argv, position)
            position = {}
    return RankSpec(
        rank_of(group_rank, 0, members.processes_per_worker), 0, argv, environment | position, is_forkable=False
    )


def replaces_launchers(run: RunConfig) -> bool:
    """Return whether the agent starts the ranks of a launcher, which otherwise really runs."""
    return run.instrumentation != env.InstrumentationLevel.NONE and is_enabled(Feature.LAUNCHERS)


def _is_training_script(argv: Sequence[str]) -> bool:
    """Return whether the command is a Python program that trains, not a shell or launcher that may run torchrun."""
    program = parse_python_command(argv)
    return program is not None and "launch" not in (program.file or program.module or "")


def expand_variables(argument: str, environment: Mapping[str, str]) -> str:
    """Expand `$(NAME)` as Kubernetes does: an unknown name is left unchanged, and `$$(NAME)` becomes `$(NAME)`."""
    return _VARIABLE_REFERENCE.sub(lambda m: m[0][1:] if m[1] else environment.get(m[2], m[0]), argument)


def get_job_directory(worker: WorkerEnv) -> PurePosixPath | None:
    """Return the job's directory on the checkpoint volume, or None without a volume."""
    return paths.job_dir(PurePosixPath(worker.checkpoint_mount), worker.job) if worker.checkpoint_mount else None


def _build_position_environment(
    worker: WorkerEnv, members: Membership, group_rank: int, local_rank: int
) -> dict[str, str]:
    """Return the variables of a rank that change with each incarnation."""
    position = rank_env(members, group_rank, local_rank, worker.job_uid)
    digest = {env.IMAGE_DIGEST: members.image_digest} if members.image_digest else {}
    incarnation = {env.INCARNATION: str(members.incarnation)}
    incarnation[env.STATE_SOURCE] = members.source.value
    incarnation[env.RESTORE_RULES] = json.dumps(asdict(members.rules))
    incarnation[env.DAMAGED_STEP] = str(members.damaged_step)
    incarnation[env.DESIRED_WORKERS] = str(members.desired_workers)
    incarnation[env.ALLOWS_BATCH_CHANGE] = str(int(members.allows_batch_change))
    if members.revision is not None:
        incarnation[env.REVISION] = str(members.revision.number)
        incarnation[env.IS_UPDATING] = str(int(members.revision.is_pending))
    if members.was_oom_killed:
        incarnation[env.WAS_OOM_KILLED] = "1"
    secret = {env.JOB_SECRET: members.secret}
    return position | digest | incarnation | secret | {env.ASSIGNED_ADDRESS: members.master_addr}


def _build_rank_environment(
    worker: WorkerEnv, members: Membership, group_rank: int, local_rank: int, base: Mapping[str, str]
) -> dict[str, str]:
    if members.source is StateSource.UNPROTECTED:
        base = {**base, DISABLE_VARIABLE: f"{base.get(DISABLE_VARIABLE, '')},{Feature.RECOVERY.value}".lstrip(",")}
    return (
        build_base_environment(worker, members.processes_per_worker, base)
        | _build_position_environment(worker, members, group_rank, local_rank)
        | _job_directory_env(worker)
    )


def _job_directory_env(worker: WorkerEnv) -> dict[str, str]:
    directory = get_job_directory(worker)
    return {env.JOB_DIR: str(directory)} if directory else {}


def build_default_environment(processes: int) -> dict[str, str]:
    """Return the variables that the user may override."""
    return {
        "ROLE_NAME": "default",  # As torchrun sets it. Cloud providers use the same name.
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",  # As torchrun sets it.
        "PYTHONUNBUFFERED": "1",  # Otherwise a crash loses the last output, because stdout is a pipe.
        "PYTHONFAULTHANDLER": "1",  # Print a stack on SIGSEGV and SIGABRT.
        # The order of a set, from which a script may number its classes, must be the same in every pod and restart.
        "PYTHONHASHSEED": "0",
        # With huge pages, 40 MB of state takes 20 page faults instead of 10,000. It is also freed faster after SIGKILL,
        # so its peers notice the failure sooner.
        "THP_MEM_ALLOC_ENABLE": "1",
        **MALLOC_ENV,
        # As in torchrun: several processes with one thread per core each would oversubscribe the CPU.
        **({"OMP_NUM_THREADS": "1"} if processes > 1 else {}),
    }
