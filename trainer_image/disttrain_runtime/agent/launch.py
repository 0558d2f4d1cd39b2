"""What a rank is started with: its command line and its environment. Pure."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from disttrain_contract import env, paths
from disttrain_contract.env import RunConfig, WorkerEnv
from disttrain_contract.messages import Membership
from disttrain_contract.strategy import runtime_modules
from disttrain_contract.topology import rank_env, rank_of
from disttrain_contract.torchrun import add_torchrun_options, is_torchrun, torchrun_env
from disttrain_runtime.agent.forkserver.script import can_run, parse

WORKER_MODULE = "disttrain_runtime.worker"
PRELOAD = (WORKER_MODULE, "torch._dynamo")
"""What a task's ranks find imported. The first optimizer step imports torch._dynamo anyway, used or not: half as long
again as torch itself."""
SCRIPT_MODULE = "disttrain_runtime.agent.forkserver.script"
SCRIPT_PRELOAD = (SCRIPT_MODULE, "torch", "torch._dynamo")
"""The same for a program that is not ours. Of torch only what is the same whoever imports it, and when."""
SPARE = -1
"""In place of the rank of a process that has none yet."""
MALLOC_ENV = {"MALLOC_TRIM_THRESHOLD_": str(1 << 40), "MALLOC_MMAP_THRESHOLD_": str(32 << 20)}
"""glibc gives what a step frees back to the kernel and asks for it again in the next one, thousands of page faults later:
with its defaults up to a third of a step on a CPU, and more or less of it by the luck of addresses. The first is never reached;
the second is the largest that glibc takes, and larger tensors have huge pages."""
OUTLIVE_NCCL = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "TORCH_NCCL_DUMP_ON_TIMEOUT": "0"}
"""For ranks that outlive their group. torch ends a process whose NCCL group has an error, and with it the state that it holds; with the first
alone it still does, some minutes after it has written a dump. A program that is not ours keeps torch's defaults: who else would end its wait?"""
_REFERENCE = re.compile(r"(\$)?\$\(([A-Za-z_][\w.-]*)\)")


@dataclass(frozen=True, slots=True)
class RankSpec:
    """One process to start."""

    rank: int
    local_rank: int
    argv: tuple[str, ...]
    environment: Mapping[str, str]


def rank_command(run: RunConfig) -> tuple[str, ...]:
    """The program of a rank: a task of ours, or the user's command as it stands, without a shell."""
    if run.entrypoint is not None:
        return (sys.executable, "-m", WORKER_MODULE)
    return (*run.command, *run.args)


def preload(run: RunConfig, path: str | None) -> tuple[str, ...]:
    """What a warm parent imports for this job. Empty: its program can only be executed."""
    if run.entrypoint is not None:
        return (*PRELOAD, *runtime_modules(run.strategy))
    return SCRIPT_PRELOAD if can_run(rank_command(run), path) else ()


def parent_environment(worker: WorkerEnv, processes: int, base: Mapping[str, str]) -> dict[str, str]:
    """What a warm parent starts with: what its ranks will have, as far as it is known before there is a group."""
    ours = OUTLIVE_NCCL if worker.run.entrypoint is not None else _launcher_defaults(worker.run)
    return _defaults(processes) | ours | dict(base) | worker.to_env()


def _launcher_defaults(run: RunConfig) -> dict[str, str]:
    """Keep torchrun from killing its workers 30 s after SIGTERM. A variable also reaches a torchrun behind a shell."""
    return {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": str(math.ceil(run.grace_seconds))}


def settled(environment: Mapping[str, str]) -> dict[str, str]:
    """The part that is the same for every rank of every incarnation. Interpreter and libraries read it when they are
    loaded, so ranks can be forked only from a parent that was loaded with the same.
    """
    return {k: v for k, v in environment.items() if k not in env.RESERVED and not k.startswith(env.PREFIX)}


def spare_spec(worker: WorkerEnv, processes: int, base: Mapping[str, str]) -> RankSpec:
    """A rank without a place: it builds its task, and waits for the order that gives it one."""
    environment = parent_environment(worker, processes, base) | _job_directory(worker) | {env.SPARE: "1"}
    return RankSpec(SPARE, SPARE, rank_command(worker.run), environment)


def rank_specs(worker: WorkerEnv, members: Membership, group_rank: int, base: Mapping[str, str]) -> list[RankSpec]:
    """The processes of this pod in one incarnation. `base` is the container's environment."""
    argv = rank_command(worker.run)
    place, launcher = torchrun_env(members, group_rank), worker.run.entrypoint is None and is_torchrun(argv)
    within = {} if launcher or _is_rank(argv) else place
    count = 1 if launcher else members.processes_per_worker
    specs = []
    for local_rank in range(count):
        environment = _environment(worker, members, group_rank, local_rank, base)
        rank = rank_of(group_rank, local_rank, members.processes_per_worker)
        words = argv
        if worker.run.entrypoint is None:  # the user's own command
            known = environment | place
            words = tuple(_expanded(word, known) for word in argv)
        if launcher:
            words = add_torchrun_options(words, place)
        specs.append(RankSpec(rank, local_rank, words, environment | within))
    return specs


def _is_rank(argv: Sequence[str]) -> bool:
    """A Python program that trains by itself. A shell may start torchrun, and so does what is called a launcher."""
    program = parse(argv)
    return program is not None and "launch" not in (program.file or program.module or "")


def _expanded(word: str, environment: Mapping[str, str]) -> str:
    """`$(NAME)` becomes the variable's value, as in any container's command; what has no value stays, and so does `$$(NAME)` with one dollar less."""
    return _REFERENCE.sub(lambda m: m[0][1:] if m[1] else environment.get(m[2], m[0]), word)


def job_directory(worker: WorkerEnv) -> PurePosixPath | None:
    """Where the job keeps its things on the volume, if it has one."""
    return paths.job_dir(PurePosixPath(worker.checkpoint_mount), worker.job) if worker.checkpoint_mount else None


def place_environment(worker: WorkerEnv, members: Membership, group_rank: int, local_rank: int) -> dict[str, str]:
    """The part of a rank's environment that another incarnation changes."""
    place = rank_env(members, group_rank, local_rank, worker.job_uid)
    digest = {env.IMAGE_DIGEST: members.image_digest} if members.image_digest else {}
    return place | digest | {env.INCARNATION: str(members.incarnation)}


def _environment(
    worker: WorkerEnv, members: Membership, group_rank: int, local_rank: int, base: Mapping[str, str]
) -> dict[str, str]:
    return (
        parent_environment(worker, members.processes_per_worker, base)
        | place_environment(worker, members, group_rank, local_rank)
        | _job_directory(worker)
    )


def _job_directory(worker: WorkerEnv) -> dict[str, str]:
    directory = job_directory(worker)
    return {env.JOB_DIR: str(directory)} if directory else {}


def _defaults(processes: int) -> dict[str, str]:
    """What a user may override."""
    return {
        "LD_LIBRARY_PATH": "/usr/local/nvidia/lib64",  # where GKE mounts the driver, and tells nobody
        "ROLE_NAME": "default",  # torchrun's; clouds have roles, too, and name them so
        "PYTHONUNBUFFERED": "1",  # a rank's output is a pipe: without this its last words die with it
        "PYTHONFAULTHANDLER": "1",  # a stack for SIGSEGV and SIGABRT
        # torch asks for huge pages: a state of 40 MB is 20 page faults to take up instead of 10,000, and as many to give back,
        # which is what stands between SIGKILL and the moment survivors hear of it.
        "THP_MEM_ALLOC_ENABLE": "1",
        **MALLOC_ENV,
        # Same as torchrun: several processes with a thread per core each would fight for the cores.
        **({"OMP_NUM_THREADS": "1"} if processes > 1 else {}),
    }
