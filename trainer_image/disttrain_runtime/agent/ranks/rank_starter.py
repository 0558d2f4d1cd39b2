"""Gives the pod the rank processes that a new incarnation needs.

`GroupStarter` calls this once the pod is ready. Each local rank is forked from the fork server if possible, and
executed as a new program otherwise.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath

from disttrain_contract import compat
from disttrain_contract.agent_protocol import Membership
from disttrain_contract.env import COMMAND_START, WorkerEnv
from disttrain_contract.messages import Failure
from disttrain_runtime.agent.diagnosis.classify import classify_start_error
from disttrain_runtime.agent.forkserver.client import ForkServerClient
from disttrain_runtime.agent.launching.launch import (
    SCRIPT_PRELOAD,
    build_base_environment,
    build_rank_command,
    build_rank_specs,
    find_interpreter,
    get_job_directory,
    select_preload_modules,
)
from disttrain_runtime.agent.ranks.supervisor import Supervisor
from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.system.durable import ensure_directory
from disttrain_runtime.system.memory import MemoryMonitor
from disttrain_runtime.system.patching import Feature

VOLUME_SECONDS = 5.0
"""How long the first ranks wait for the job's directory to be created."""
MIN_SCRIPT_PRELOAD_BYTES = 1 << 30
"""Under a lower memory limit, scripts get no fork server, because the limit may be sized for the script alone."""


def create_fork_server(
    worker: WorkerEnv,
    processes: int,
    environment: Mapping[str, str],
    memory: MemoryMonitor,
    on_change: Callable[[], None],
) -> ForkServerClient | None:
    """Return a client for the job's fork server, which is not started yet, or None if the job should have none."""
    if not is_enabled(Feature.PRELOADING):
        return None
    modules = select_preload_modules(worker.run, environment.get("PATH"))
    limit = memory.limit_bytes()
    if not modules or (modules == SCRIPT_PRELOAD and limit is not None and limit < MIN_SCRIPT_PRELOAD_BYTES):
        return None
    base = build_base_environment(worker, processes, environment)
    return ForkServerClient(modules, base, memory.discount_kill, on_change, find_interpreter(worker.run))


class RankStarter:
    """Starts the pod's ranks. Runs on the event loop."""

    def __init__(
        self,
        worker: WorkerEnv,
        environment: Mapping[str, str],
        supervisor: Supervisor,
        fork_server: ForkServerClient | None,
    ) -> None:
        self._worker = worker
        self._environment = environment
        self._supervisor = supervisor
        self._fork_server = fork_server
        self._volume_ready = asyncio.ensure_future(_create_job_directory(get_job_directory(worker)))
        self._program_read: asyncio.Future[None] | None = None

    def find_prerequisite(self) -> asyncio.Future[None] | None:
        """Return the future that new ranks must wait for: the volume or the fork server. None means nothing."""
        if not self._volume_ready.done():
            return self._volume_ready
        if self._fork_server is not None and not self._fork_server.startup.done():
            return self._fork_server.startup
        run = self._worker.run
        if not (run.source or run.pip or run.working_dir):
            return None
        self._program_read = self._program_read or asyncio.ensure_future(asyncio.to_thread(self._read_program))
        return None if self._program_read.done() else self._program_read

    def _read_program(self) -> None:
        """Block where `exec` would. On the event loop, a volume that hangs would make the pod look lost."""
        with suppress(OSError, ValueError):
            if path := shutil.which(build_rank_command(self._worker.run)[0], path=self._environment.get("PATH")):
                with Path(path).open("rb") as file:
                    file.read(1)

    def start_ranks(self, members: Membership, group_rank: int) -> tuple[frozenset[int], Failure | None]:
        """Start a process for each rank, and stop at the first error.

        Args:
            members: The new group.
            group_rank: This pod's position in it.

        Returns:
            The local ranks that now have a process, and the failure of the rank that could not be started, if any.
        """
        self._program_read = None
        live: frozenset[int] = frozenset()
        now = time.time()  # noqa: TID251 - it is compared with the times of files
        environment = {COMMAND_START: str(now), **self._environment}  # A launcher's ranks keep that of its command.
        for spec in build_rank_specs(self._worker, members, group_rank, environment):
            try:
                self._supervisor.start(spec)
            except (OSError, ValueError) as error:
                program = spec.argv[0] if spec.argv else ""
                return live, classify_start_error(spec.rank, spec.local_rank, program, error)
            live |= {spec.local_rank}
        return live, None


async def _create_job_directory(directory: PurePosixPath | None) -> None:
    """Create the directory for scripts that rely on it. Errors are left for the ranks to discover and report."""
    if directory is None:
        return
    with suppress(OSError, TimeoutError):
        async with compat.timeout(VOLUME_SECONDS):
            await asyncio.to_thread(ensure_directory, Path(directory))
