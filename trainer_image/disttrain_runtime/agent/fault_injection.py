"""One fault in a worker pod, on purpose: executed in the trainer's container by `disttrain drill`, or made by the pod's own agent when
the job has planned it (`spec.drill`).

python -m disttrain_runtime.agent.fault_injection kill-rank [--rank 3] [--at-step 100]
python -m disttrain_runtime.agent.fault_injection fill-disk --claim-bytes 1073741824 --seconds 10
python -m disttrain_runtime.agent.fault_injection partition

A rank is a child of the agent that leads a session of its own: so its data-loading children are none, nor are strays.
Which one it is says its name in /proc, which ranks of ours carry, or the environment that it was executed with. A spare
and the warm parent are never hit: a drill is about what trains.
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
from math import inf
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
    DrillReport,
    DrillRequest,
    Fault,
)
from disttrain_contract.stall import Phase
from disttrain_runtime.recovery import heartbeat as pulse
from disttrain_runtime.system import syscalls
from disttrain_runtime.system.process import stat_fields

AGENT = 1
"""The first process of the container."""
SIGNALS = {
    Fault.KILL_RANK: signal.SIGKILL,
    Fault.STOP_RANK: signal.SIGSTOP,
    CONTINUE_RANK: signal.SIGCONT,
}
_NAMED = re.compile(r"rank-(\d+)")
_NO_RANK = frozenset({SPARE, FORK_SERVER})
_PARENT, _SESSION = 4 - 3, 6 - 3  # in `stat_fields`
"""Fields of /proc/PID/stat, counted from behind the name, which may contain blanks."""
FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
LARGEST, SMALLEST = 64 * 1024 * 1024, 4096
"""Steps in which a disk is filled: large ones for speed, then ever smaller ones up to the last block."""
ROUNDING = 1.25
"""A file system may be a little larger than the claim that it was made for: storage is handed out in steps."""
LOOK_SECONDS = 0.001
"""Between looks at a rank's page: shorter than any step."""
REFILL_SECONDS = 0.1
"""Room that somebody makes meanwhile is taken as well."""


class Impossible(Exception):
    """The fault cannot be made here."""


class NotHere(Exception):
    """That rank is not in this pod."""


class RankExited(NotHere):
    """The rank exited before it reached the step of the fault."""


class GroupEnded(Impossible):
    """The rank left its process group before it reached the step of the fault."""


@dataclass(frozen=True, slots=True)
class Rank:
    """A process that trains."""

    rank: int
    pid: int


def rank_of(name: str, environment: Mapping[str, str]) -> int | None:
    """Which rank a process of the agent is; None: none. Its name counts before the environment, which may be old: a rank
    of ours keeps its process when it is given another place."""
    if named := _NAMED.fullmatch(name):
        return int(named[1])
    text = environment.get("RANK", "")
    return int(text) if name not in _NO_RANK and text.isdecimal() else None


def ranks(agent: int) -> Iterator[Rank]:
    """All that run now under this agent."""
    for folder in Path("/proc").iterdir():
        if not folder.name.isdecimal():
            continue
        with suppress(OSError):  # it ended while we looked
            pid, fields = int(folder.name), stat_fields(folder / "stat")
            if int(fields[_PARENT]) == agent and int(fields[_SESSION]) == pid:
                rank = rank_of((folder / "comm").read_text(errors="replace").strip(), _environment(folder))
                if rank is not None:
                    yield Rank(rank, pid)


def send(
    agent: int,
    wanted: int | None,
    number: signal.Signals,
    on_signal: Callable[[int, int], None],
    at_step: int = 0,
    patience: float | None = None,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> None:
    """Send a signal to a rank as soon as it has finished a step.

    Args:
        agent: The process ID of the agent.
        wanted: The rank, or None for the first rank of this pod.
        number: The signal.
        on_signal: Called with the rank and its last finished step just before the signal is sent, because the pod
            may end with the rank.
        at_step: The step to wait for.
        patience: How many seconds to wait for that step. The default is `AT_STEP_SECONDS`.
        is_cancelled: Returns True once the process group that the fault is meant for has ended.

    Raises:
        NotHere: If the rank does not run in this pod, or exits first.
        Impossible: If the process group ends first, or the step is not reached in time.
    """
    here = sorted(ranks(agent), key=lambda r: r.rank)
    found = next((r for r in here if wanted in (None, r.rank)), None)
    if found is None:
        listed = ", ".join(str(r.rank) for r in here)
        raise NotHere(f"rank {wanted} does not run here; ranks here: {listed}" if listed else "no rank runs here")
    handle = syscalls.pidfd_open(found.pid)
    try:
        if found not in ranks(agent):  # it ended meanwhile, and its number may be somebody else's
            raise RankExited(f"rank {found.rank} ended just now")
        step = _reached(found, handle, at_step, AT_STEP_SECONDS if patience is None else patience, is_cancelled)
        on_signal(found.rank, step)
        syscalls.pidfd_send_signal(handle, number)
    finally:
        os.close(handle)


def _describe_target(rank: int, step: int) -> str:
    return f"rank {rank}{STEP_SEPARATOR}{step}" if step else f"rank {rank}"


def _reached(rank: Rank, handle: int, at_step: int, patience: float, is_cancelled: Callable[[], bool]) -> int:
    """Wait until it has finished that step; the one that it is at then. 0: it notes none, or has finished none.

    Its group may end before: in the next one the fault would be nobody's drill."""
    page, end = _page(rank.pid), time.monotonic() + patience
    if page is None:
        return 0
    with os.fdopen(page, "rb", buffering=0) as file:
        step = 0
        while (beat := _beat(file.fileno())).step < at_step or is_cancelled():
            step = max(step, beat.step)
            if select.select([handle], [], [], LOOK_SECONDS)[0]:
                raise RankExited(f"rank {rank.rank} ended after step {step}")
            if is_cancelled() or has_left_group(beat.phase, step):
                raise GroupEnded(f"the group of rank {rank.rank} ended after step {step}, before step {at_step}")
            if time.monotonic() > end:
                raise Impossible(f"rank {rank.rank} has not finished step {at_step} within {patience:.0f} s")
        return beat.step


def has_left_group(phase: Phase, highest_step: int) -> bool:
    """Return whether a rank has left the process group in which it was seen to finish `highest_step` steps.

    A state transfer is no evidence of that: the ranks of a sharded model send buddy copies while they train. A
    rendezvous is evidence only if the rank has trained before it.
    """
    return phase is Phase.RECONFIGURING or (phase is Phase.RENDEZVOUS and highest_step > 0)


def _page(pid: int) -> int | None:
    """Where a rank of ours notes its steps for the agent: a file without a name, which it keeps open."""
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):  # closed while we looked
            if str(link.readlink()).startswith("/memfd:rank "):
                return os.open(link, os.O_RDONLY)
    return None


def _beat(page: int) -> pulse.HeartbeatRecord:
    beat = pulse.read(bytearray(os.pread(page, pulse.PAGE, 0)))
    return beat if beat is not None else pulse.HeartbeatRecord(step=0, phase=Phase.STARTING, since=0.0)


def cut_off(agent: int, seconds: float, say: Callable[[str], None]) -> None:
    """For so long no rank here moves and the agent is silent. Its connections stay open: so a node looks whose cable is pulled."""
    handles = [syscalls.pidfd_open(rank.pid) for rank in ranks(agent)]
    if not handles:
        raise NotHere("no rank runs here")
    try:
        _signal_all(handles, signal.SIGSTOP)
        os.kill(agent, PARTITION_SIGNAL)
        say(f"{len(handles)} ranks and their agent")
        time.sleep(seconds)
    finally:
        _signal_all(handles, signal.SIGCONT)
        for handle in handles:
            os.close(handle)


def _signal_all(handles: Sequence[int], number: signal.Signals) -> None:
    for handle in handles:
        with suppress(ProcessLookupError):
            syscalls.pidfd_send_signal(handle, number)


def carry_out(
    drill: DrillRequest,
    log: Callable[[str], None],
    report: Callable[[DrillReport], None],
    is_cancelled: Callable[[], bool],
) -> None:
    """Inject a planned fault from within the agent. Blocks until the fault's step, or for the length of a partition.

    Args:
        drill: The fault.
        log: Receives lines for the pod's log.
        report: Receives the outcome, for the operator.
        is_cancelled: Returns True once the incarnation that the fault is meant for has ended.
    """

    def on_signal(rank: int, step: int) -> None:
        log(_describe_target(rank, step))
        report(DrillReport(request=drill, injected=True, step=step or None))

    agent = os.getpid()
    try:
        if drill.fault is Fault.PARTITION:
            cut_off(agent, PARTITION_SECONDS, log)
        else:
            send(agent, drill.rank, SIGNALS[drill.fault], on_signal, drill.at_step, inf, is_cancelled)
    except (RankExited, GroupEnded) as problem:
        # The operator is about to learn why. An error would make it spend the next drill on the same dying group.
        log(f"no {drill.fault}: {problem}")
    except (NotHere, Impossible, OSError) as problem:
        log(f"no {drill.fault}: {problem}")
        report(DrillReport(request=drill, error=str(problem)))


def fill(folder: Path, claim_bytes: int, seconds: float, say: Callable[[str], None]) -> None:
    """Leave no room in the file system of `folder` for so long.

    The file has no name: the kernel frees it with this process, however that ends.
    """
    whole = os.statvfs(folder)
    if whole.f_blocks * whole.f_frsize > claim_bytes * ROUNDING:
        raise Impossible(
            f"the file system of {folder} holds {whole.f_blocks * whole.f_frsize >> 20} MiB, but the claim asks for "
            f"{claim_bytes >> 20} MiB: it is shared with others, whose disk would be filled, too"
        )
    with tempfile.TemporaryFile(dir=folder) as file:
        size = take_all(file.fileno(), 0)
        say(f"{folder}, {size >> 20} MiB taken")
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            time.sleep(min(left, REFILL_SECONDS))
            size = take_all(file.fileno(), size)


def take_all(file: int, size: int) -> int:
    """Make the file grow until nothing more fits; its new size."""
    step = LARGEST
    while step >= SMALLEST:
        try:
            os.posix_fallocate(file, size, step)
            size += step
        except OSError as error:
            if error.errno not in FULL:
                raise
            step //= 2
    return size


def volume(environment: Mapping[str, str]) -> Path:
    """The job's directory on its checkpoint volume."""
    mount, job = (environment.get(env.PREFIX + name, "") for name in ("CHECKPOINT_MOUNT", "JOB"))
    if not mount or not job:
        raise Impossible("the job has no checkpoint volume")
    return Path(paths.job_dir(PurePosixPath(mount), job))


def main(argv: Sequence[str], environment: Mapping[str, str], agent: int = AGENT) -> int:
    """The exit code."""
    asked = _parse(argv)
    try:
        if asked.fault == Fault.FILL_DISK:
            fill(volume(environment), asked.claim_bytes, asked.seconds, _say)
        elif asked.fault == Fault.PARTITION:
            cut_off(agent, PARTITION_SECONDS, _say)
        else:
            send(agent, asked.rank, SIGNALS[asked.fault], _print_target, asked.at_step)
    except NotHere as problem:
        sys.stderr.write(f"{problem}\n")
        return DrillExitCode.NOT_HERE
    except (Impossible, OSError) as problem:
        sys.stderr.write(f"{problem}\n")
        return DrillExitCode.IMPOSSIBLE
    return DrillExitCode.DONE


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m disttrain_runtime.agent.fault_injection", description="Make one fault in this pod."
    )
    faults = parser.add_subparsers(dest="fault", required=True)
    for name in SIGNALS:
        of_a_rank = faults.add_parser(name)
        of_a_rank.add_argument("--rank", type=int)
        of_a_rank.add_argument("--at-step", type=int, default=0)
    faults.add_parser(Fault.PARTITION)
    disk = faults.add_parser(Fault.FILL_DISK)
    disk.add_argument("--claim-bytes", type=int, required=True)
    disk.add_argument("--seconds", type=float, default=10.0)
    return parser.parse_args(argv)


def _environment(folder: Path) -> dict[str, str]:
    """What a process was executed with."""
    words = (folder / "environ").read_bytes().decode(errors="replace").split("\0")
    return dict(word.split("=", 1) for word in words if "=" in word)


def _print_target(rank: int, step: int) -> None:
    _say(_describe_target(rank, step))


def _say(line: str) -> None:
    print(line, flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], os.environ))
