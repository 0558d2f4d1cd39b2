"""Injects the fault of a drill inside a worker pod.

`disttrain drill` runs this module in the trainer container, where it prints one line once the fault is injected:

    python -m disttrain_runtime.agent.fault_injection kill-rank [--rank 3] [--at-step 100]
    python -m disttrain_runtime.agent.fault_injection fill-disk --claim-bytes 1073741824 --seconds 10
    python -m disttrain_runtime.agent.fault_injection partition

Ranks are found through /proc. A rank is a child of the agent that leads its own session, which excludes DataLoader
workers and orphans. Its number comes from its process name or its environment. Spares and the fork server are never
targeted.
"""

from __future__ import annotations

import argparse
import errno
import os
import re
import select
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from disttrain_contract import env, paths
from disttrain_contract.drill import (
    AT_STEP_SECONDS,
    CONTINUE_RANK,
    FORK_SERVER,
    PARTITION_SECONDS,
    PARTITION_SIGNAL,
    SPARE,
    STEP_SEPARATOR,
    DrillExitCode,
    Fault,
)
from disttrain_contract.stall import Phase
from disttrain_runtime.rank.heartbeat import PAGE, HeartbeatRecord, read_heartbeat
from disttrain_runtime.system import syscalls
from disttrain_runtime.system.procfs import read_stat_fields

AGENT_PID = 1
SIGNALS = {
    Fault.KILL_RANK: signal.SIGKILL,
    Fault.STOP_RANK: signal.SIGSTOP,
    CONTINUE_RANK: signal.SIGCONT,
}
_RANK_NAME = re.compile(r"rank-(\d+)")
_NON_RANK_NAMES = frozenset({SPARE, FORK_SERVER})
_PARENT, _SESSION = 4 - 3, 6 - 3
"""The indexes of fields 4 and 6 of /proc/PID/stat in the result of `read_stat_fields`."""
DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})
MAX_CHUNK_BYTES, MIN_CHUNK_BYTES = 64 * 1024 * 1024, 4096
"""A disk is filled in large chunks for speed, and then in smaller and smaller ones down to the last block."""
CLAIM_TOLERANCE = 1.25
"""A file system may be somewhat larger than its claim, because storage is provisioned in fixed sizes."""
POLL_SECONDS = 0.001
"""The interval at which a rank's heartbeat is read. It is shorter than any step."""
REFILL_SECONDS = 0.1
"""The interval at which space that has been freed is filled again."""


class InjectionError(Exception):
    """The fault cannot be injected in this pod."""


class RankNotFoundError(Exception):
    """The rank does not run in this pod."""


@dataclass(frozen=True, slots=True)
class RunningRank:
    """A rank and its process."""

    rank: int
    pid: int


def identify_rank(name: str, environment: Mapping[str, str]) -> int | None:
    """Return the rank of a process with this name and environment, or None if it is not a rank.

    The name takes precedence, because a reconfigured rank keeps the environment that it was executed with.
    """
    if match := _RANK_NAME.fullmatch(name):
        return int(match[1])
    text = environment.get("RANK", "") if not _is_pod_command(environment) else ""
    return int(text) if name not in _NON_RANK_NAMES and text.isdecimal() else None


def _is_pod_command(environment: Mapping[str, str]) -> bool:
    """Return whether a process belongs to a command that runs once in each pod, where RANK counts pods."""
    return "NODE_RANK" in environment and "LOCAL_RANK" not in environment


def find_ranks(agent: int) -> Iterator[RunningRank]:
    """Yield the ranks under the agent with this PID. A command that starts its own ranks stands for the first one."""
    commands = []
    has_ranks = False
    for folder in Path("/proc").iterdir():
        if not folder.name.isdecimal():
            continue
        with suppress(OSError):  # The process has exited.
            pid = int(folder.name)
            fields = read_stat_fields(folder / "stat")
            if int(fields[_PARENT]) == agent and int(fields[_SESSION]) == pid:
                environment = _read_environment(folder)
                rank = identify_rank((folder / "comm").read_text(errors="replace").strip(), environment)
                if rank is not None:
                    has_ranks = True
                    yield RunningRank(rank, pid)
                elif _is_pod_command(environment) and environment.get("ROLE_RANK", "").isdecimal():
                    commands.append(RunningRank(int(environment["ROLE_RANK"]), pid))
    yield from () if has_ranks else commands


def signal_rank(
    agent: int,
    target_rank: int | None,
    number: signal.Signals,
    on_signal: Callable[[int, int], None],
    at_step: int = 0,
) -> None:
    """Send a signal to a rank as soon as it has finished a step.

    Args:
        agent: The process ID of the agent.
        target_rank: The rank, or None for the first rank of this pod.
        number: The signal.
        on_signal: Called with the rank and its last finished step just before the signal is sent, because the pod
            may end with the rank.
        at_step: The step to wait for, for at most `AT_STEP_SECONDS`.

    Raises:
        RankNotFoundError: If the rank does not run in this pod, or exits first.
        InjectionError: If the process group ends first, or the step is not reached in time.
    """
    local_ranks = sorted(find_ranks(agent), key=lambda r: r.rank)
    target = next((r for r in local_ranks if target_rank in (None, r.rank)), None)
    if target is None:
        listed = ", ".join(str(r.rank) for r in local_ranks)
        raise RankNotFoundError(
            f"rank {target_rank} does not run here; ranks here: {listed}" if listed else "no rank runs here"
        )
    handle = syscalls.pidfd_open(target.pid)
    try:
        if target not in find_ranks(agent):  # It has exited in the meantime, and its PID may have been reused.
            raise RankNotFoundError(f"rank {target.rank} has just exited")
        step = _wait_for_step(target, handle, at_step)
        on_signal(target.rank, step)
        syscalls.pidfd_send_signal(handle, number)
    finally:
        os.close(handle)


def _describe_target(rank: int, step: int) -> str:
    return f"rank {rank}{STEP_SEPARATOR}{step}" if step else f"rank {rank}"


def _wait_for_step(rank: RunningRank, handle: int, at_step: int) -> int:
    """Wait until the rank has completed `at_step`, and return its step. Return 0 if it writes no heartbeat.

    The wait fails if the rank's group ends first, because the drill does not apply to the next group.
    """
    page = _open_heartbeat_page(rank.pid)
    deadline = time.monotonic() + AT_STEP_SECONDS
    if page is None:
        return 0
    with os.fdopen(page, "rb", buffering=0) as file:
        step = 0
        while (heartbeat := _read_page(file.fileno())).step < at_step:
            step = max(step, heartbeat.step)
            if select.select([handle], [], [], POLL_SECONDS)[0]:
                raise RankNotFoundError(f"rank {rank.rank} ended after step {step}")
            if has_left_group(heartbeat.phase, step):
                raise InjectionError(f"the group of rank {rank.rank} ended after step {step}, before step {at_step}")
            if time.monotonic() > deadline:
                raise InjectionError(f"rank {rank.rank} has not finished step {at_step} within {AT_STEP_SECONDS:.0f} s")
        return heartbeat.step


def has_left_group(phase: Phase, highest_step: int) -> bool:
    """Return whether a rank has left the process group in which it was seen to finish `highest_step` steps.

    A state transfer is no evidence of that: the ranks of a sharded model send buddy copies while they train. A
    rendezvous is evidence only if the rank has trained before it.
    """
    return phase in (Phase.ABORTING, Phase.RECONFIGURING) or (phase is Phase.RENDEZVOUS and highest_step > 0)


def _open_heartbeat_page(pid: int) -> int | None:
    """Open the rank's heartbeat page, an anonymous file that the rank keeps open."""
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):  # The descriptor has been closed.
            if str(link.readlink()).startswith("/memfd:rank "):
                return os.open(link, os.O_RDONLY)
    return None


def _read_page(page: int) -> HeartbeatRecord:
    heartbeat = read_heartbeat(bytearray(os.pread(page, PAGE, 0)))
    return heartbeat if heartbeat is not None else HeartbeatRecord(step=0, phase=Phase.STARTING, since=0.0)


def simulate_partition(agent: int, seconds: float, on_injected: Callable[[str], None]) -> None:
    """Freeze the ranks and the agent for `seconds`. Their connections stay open, as when a node loses its network."""
    handles = [syscalls.pidfd_open(rank.pid) for rank in find_ranks(agent)]
    if not handles:
        raise RankNotFoundError("no rank runs here")
    try:
        _signal_all(handles, signal.SIGSTOP)
        os.kill(agent, PARTITION_SIGNAL)
        on_injected(f"{len(handles)} rank{'' if len(handles) == 1 else 's'} and the agent")
        time.sleep(seconds)
    finally:
        _signal_all(handles, signal.SIGCONT)
        for handle in handles:
            os.close(handle)


def _signal_all(handles: Sequence[int], number: signal.Signals) -> None:
    for handle in handles:
        with suppress(ProcessLookupError):
            syscalls.pidfd_send_signal(handle, number)


def fill_disk(folder: Path, claim_bytes: int, seconds: float, on_injected: Callable[[str], None]) -> None:
    """Keep the file system of `folder` full for `seconds`.

    The filler file is unlinked, so the kernel frees it however this process ends.

    Raises:
        InjectionError: If the file system is larger than the claim, which means that it is shared.
    """
    stats = os.statvfs(folder)
    if stats.f_blocks * stats.f_frsize > claim_bytes * CLAIM_TOLERANCE:
        raise InjectionError(
            f"the file system of {folder} holds {stats.f_blocks * stats.f_frsize >> 20} MiB, but the claim asks for "
            f"{claim_bytes >> 20} MiB: it is shared with other volumes, which would be filled too"
        )
    with tempfile.TemporaryFile(dir=folder) as file:
        size = allocate_free_space(file.fileno(), 0)
        on_injected(f"{folder}, {size >> 20} MiB allocated")
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            time.sleep(min(remaining, REFILL_SECONDS))
            size = allocate_free_space(file.fileno(), size)


def allocate_free_space(file: int, size: int) -> int:
    """Extend the file from `size` bytes until the file system is full, and return its new size."""
    step = MAX_CHUNK_BYTES
    while step >= MIN_CHUNK_BYTES:
        try:
            os.posix_fallocate(file, size, step)
            size += step
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS:
                raise
            step //= 2
    return size


def get_job_directory(environment: Mapping[str, str]) -> Path:
    """Return the job's directory on the checkpoint volume."""
    mount, job = (environment.get(env.PREFIX + name, "") for name in ("CHECKPOINT_MOUNT", "JOB"))
    if not mount or not job:
        raise InjectionError("the job has no checkpoint volume")
    return Path(paths.job_dir(PurePosixPath(mount), job))


def main(argv: Sequence[str], environment: Mapping[str, str], agent: int = AGENT_PID) -> int:
    """Inject the fault that the command line names, and return a `DrillExitCode`."""
    options = _parse_arguments(argv)
    try:
        if options.fault == Fault.FILL_DISK:
            fill_disk(get_job_directory(environment), options.claim_bytes, options.seconds, _print_line)
        elif options.fault == Fault.PARTITION:
            simulate_partition(agent, PARTITION_SECONDS, _print_line)
        else:
            signal_rank(agent, options.rank, SIGNALS[options.fault], _print_target, options.at_step)
    except RankNotFoundError as error:
        sys.stderr.write(f"{error}\n")
        return DrillExitCode.NOT_HERE
    except (InjectionError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return DrillExitCode.IMPOSSIBLE
    return DrillExitCode.DONE


def _parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m disttrain_runtime.agent.fault_injection", description="Inject one fault in this pod."
    )
    faults = parser.add_subparsers(dest="fault", required=True)
    for name in SIGNALS:
        rank_parser = faults.add_parser(name)
        rank_parser.add_argument("--rank", type=int)
        rank_parser.add_argument("--at-step", type=int, default=0)
    faults.add_parser(Fault.PARTITION)
    disk = faults.add_parser(Fault.FILL_DISK)
    disk.add_argument("--claim-bytes", type=int, required=True)
    disk.add_argument("--seconds", type=float, default=10.0)
    return parser.parse_args(argv)


def _read_environment(folder: Path) -> dict[str, str]:
    """Return the environment that a process was executed with."""
    entries = (folder / "environ").read_bytes().decode(errors="replace").split("\0")
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)


def _print_target(rank: int, step: int) -> None:
    _print_line(_describe_target(rank, step))


def _print_line(line: str) -> None:
    print(line, flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], os.environ))
