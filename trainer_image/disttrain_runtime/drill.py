"""One fault in a worker pod, on purpose: executed in the trainer's container by `disttrain drill`, or made by the pod's own agent when
the job has planned it (`spec.drill`).

python -m disttrain_runtime.drill kill-rank [--rank 3] [--at-step 100]
python -m disttrain_runtime.drill fill-disk --claim-bytes 1073741824 --seconds 10
python -m disttrain_runtime.drill partition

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
    AFTER,
    AT_STEP_SECONDS,
    CONTINUE_RANK,
    SILENCE,
    SILENT_SECONDS,
    SPARE,
    WARM_PARENT,
    Exit,
    Fault,
    Strike,
)
from disttrain_contract.stall import Phase
from disttrain_runtime import pulse, syscalls
from disttrain_runtime.agent.kernel import stat_fields

AGENT = 1
"""The first process of the container."""
SIGNALS = {
    Fault.KILL_RANK: signal.SIGKILL,
    Fault.STOP_RANK: signal.SIGSTOP,
    CONTINUE_RANK: signal.SIGCONT,
}
_NAMED = re.compile(r"rank-(\d+)")
_NO_RANK = frozenset({SPARE, WARM_PARENT})
_PARENT, _SESSION = 4 - 3, 6 - 3  # in `stat_fields`
"""Fields of /proc/PID/stat, counted from behind the name, which may contain blanks."""
FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
LARGEST, SMALLEST = 64 * 1024 * 1024, 4096
"""Steps in which a disk is filled: large ones for speed, then ever smaller ones up to the last block."""
ROUNDING = 1.25
"""A file system may be a little larger than the claim that it was made for: storage is handed out in steps."""
_BETWEEN_GROUPS = frozenset({Phase.REGROUPING, Phase.MEETING, Phase.TAKING_UP})
LOOK_SECONDS = 0.001
"""Between looks at a rank's page: shorter than any step."""
REFILL_SECONDS = 0.1
"""Room that somebody makes meanwhile is taken as well."""


class Impossible(Exception):
    """The fault cannot be made here."""


class NotHere(Exception):
    """That rank is not in this pod."""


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
    say: Callable[[str], None],
    at_step: int = 0,
    patience: float | None = None,
) -> None:
    """To that rank, or to the first one here, as soon as it has finished that step. Says whom it hits just before it does."""
    here = sorted(ranks(agent), key=lambda r: r.rank)
    found = next((r for r in here if wanted in (None, r.rank)), None)
    if found is None:
        listed = ", ".join(str(r.rank) for r in here)
        raise NotHere(f"rank {wanted} does not run here; ranks here: {listed}" if listed else "no rank runs here")
    handle = syscalls.pidfd_open(found.pid)
    try:
        if found not in ranks(agent):  # it ended meanwhile, and its number may be somebody else's
            raise NotHere(f"rank {found.rank} ended just now")
        step = _reached(found, handle, at_step, AT_STEP_SECONDS if patience is None else patience)
        say(f"rank {found.rank}{AFTER}{step}" if step else f"rank {found.rank}")
        syscalls.pidfd_send_signal(handle, number)
    finally:
        os.close(handle)


def _reached(rank: Rank, handle: int, at_step: int, patience: float) -> int:
    """Wait until it has finished that step; the one that it is at then. 0: it notes none, or has finished none.

    Its group may end before: in the next one the fault would be nobody's drill."""
    page, end = _page(rank.pid), time.monotonic() + patience
    if page is None:
        return 0
    with os.fdopen(page, "rb", buffering=0) as file:
        while (beat := _beat(file.fileno())).step < at_step:
            if select.select([handle], [], [], LOOK_SECONDS)[0]:
                raise NotHere(f"rank {rank.rank} ended after step {beat.step}")
            if beat.phase in _BETWEEN_GROUPS:
                raise Impossible(f"the group of rank {rank.rank} ended after step {beat.step}, before step {at_step}")
            if time.monotonic() > end:
                raise Impossible(f"rank {rank.rank} has not finished step {at_step} within {patience:.0f} s")
        return beat.step


def _page(pid: int) -> int | None:
    """Where a rank of ours notes its steps for the agent: a file without a name, which it keeps open."""
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):  # closed while we looked
            if str(link.readlink()).startswith("/memfd:rank "):
                return os.open(link, os.O_RDONLY)
    return None


def _beat(page: int) -> pulse.Beat:
    beat = pulse.read(bytearray(os.pread(page, pulse.PAGE, 0)))
    return beat if beat is not None else pulse.Beat(step=0, phase=Phase.STARTING, since=0.0)


def cut_off(agent: int, seconds: float, say: Callable[[str], None]) -> None:
    """For so long no rank here moves and the agent is silent. Its connections stay open: so a node looks whose cable is pulled."""
    handles = [syscalls.pidfd_open(rank.pid) for rank in ranks(agent)]
    if not handles:
        raise NotHere("no rank runs here")
    try:
        _signal_all(handles, signal.SIGSTOP)
        os.kill(agent, SILENCE)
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


def carry_out(drill: Strike, say: Callable[[str], None]) -> None:
    """What the job has planned for this pod, made by its agent: on a thread, since a partition lasts."""
    agent = os.getpid()
    try:
        if drill.fault is Fault.PARTITION:
            cut_off(agent, SILENT_SECONDS, say)
        else:
            send(agent, drill.rank, SIGNALS[drill.fault], say, drill.at_step, patience=inf)
    except (NotHere, Impossible, OSError) as problem:
        say(f"no {drill.fault}: {problem}")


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
            cut_off(agent, SILENT_SECONDS, _say)
        else:
            send(agent, asked.rank, SIGNALS[asked.fault], _say, asked.at_step)
    except NotHere as problem:
        sys.stderr.write(f"{problem}\n")
        return Exit.NOT_HERE
    except (Impossible, OSError) as problem:
        sys.stderr.write(f"{problem}\n")
        return Exit.IMPOSSIBLE
    return Exit.DONE


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m disttrain_runtime.drill", description="Make one fault in this pod."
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


def _say(line: str) -> None:
    print(line, flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], os.environ))
