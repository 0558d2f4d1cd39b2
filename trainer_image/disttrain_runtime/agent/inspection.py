"""Reads the stacks of a worker's ranks, and reaches their debuggers. The SDK runs it through `pods/exec`.

    python -m disttrain_runtime.agent.inspection stacks SECONDS [PID]
    python -m disttrain_runtime.agent.inspection debuggers [PID]
    python -m disttrain_runtime.agent.inspection attach ADDRESS

The worker is this container, or the local worker with that process ID. The program finds the ranks through /proc, so it
also works while the agent is blocked.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from disttrain_contract.decode import build, parse_object
from disttrain_contract.inspection import RankStacks, StackSample, WorkerInspection
from disttrain_runtime.agent.ranks.rank_lookup import find_ranks
from disttrain_runtime.agent.watchdog.report import parse_main_frames
from disttrain_runtime.agent.watchdog.stacks import dump_stacks
from disttrain_runtime.rank.heartbeat import AttachedPage, HeartbeatPage
from disttrain_runtime.rank.profile import reduce_frames
from disttrain_runtime.system import procfs
from disttrain_runtime.system.debugger_sockets import accept_own_user, find_debuggers

ANSWER_SECONDS = 2.0
"""A rank needs the GIL to answer, and so may never do so."""
_PAGE_LINK = "/memfd:rank (deleted)"


@dataclass(frozen=True, slots=True)
class _Rank:
    """The `DumpTarget` of a rank. Its page is empty if it has not attached to one of the agent's."""

    rank: int
    pid: int
    heartbeat_page: HeartbeatPage


def _list_processes(root: int | None) -> list[int]:
    if root is None:
        return procfs.list_container_processes()
    return list(procfs.list_descendants(root))


def _open_pages(pid: int) -> list[AttachedPage]:
    pages = []
    with suppress(OSError):  # The process has exited.
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError, ValueError):
                if str(link.readlink()) == _PAGE_LINK:
                    pages.append(AttachedPage(str(link)))
    return pages


def _find_ranks(root: int | None) -> list[_Rank]:
    """Return the ranks of the agent, which is the only process that has both heartbeat pages and ranks."""
    ranks = []
    for agent in _list_processes(root):
        if procfs.list_children(agent) and (pages := _open_pages(agent)):
            for rank in find_ranks(agent):
                processes = {rank.pid, *procfs.list_descendants(rank.pid)}
                page = next((page for page in pages if page.pid in processes), None)
                ranks.append(_Rank(rank.rank, rank.pid, page or HeartbeatPage()))
            if ranks:
                break
    return ranks


def _ask_rank(page: AttachedPage, seconds: float) -> RankStacks | None:
    """Return the samples that the rank's own thread takes, or None if it does not answer."""
    address = f"disttrain-stacks-{os.urandom(12).hex()}"
    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as listener:
        listener.bind("\0" + address)
        listener.listen()
        listener.settimeout(ANSWER_SECONDS)
        page.request_stacks(address, seconds)
        if (connection := accept_own_user(listener)) is not None:
            connection.settimeout(seconds + ANSWER_SECONDS)
            with connection, connection.makefile("rb") as lines:
                return build(RankStacks, parse_object(lines.readline()))
    return None


def _read_rank(rank: _Rank, seconds: float) -> RankStacks:
    """Fall back to one signal, which also works before a script's first step and while another thread has the GIL."""
    page = rank.heartbeat_page
    answer = None
    if isinstance(page, AttachedPage) and page.read() is not None:
        answer = _ask_rank(page, seconds)
    if answer is not None and answer.samples:
        return replace(answer, rank=rank.rank)
    (text,) = asyncio.run(dump_stacks([rank])).values()
    if not (frames := parse_main_frames(text)):
        return RankStacks(rank=rank.rank, problem=text.strip())
    if seconds:
        frames = reduce_frames(frames)
    return RankStacks(rank=rank.rank, samples=(StackSample(frames=frames),))


def read_stacks(root: int | None, seconds: float) -> tuple[RankStacks, ...]:
    """Return the stacks of all ranks of the worker, which are sampled at the same time."""
    ranks = _find_ranks(root)
    with ThreadPoolExecutor(len(ranks) or 1) as pool:
        return tuple(pool.map(lambda rank: _read_rank(rank, seconds), ranks))


def attach(address: str) -> None:
    """Connect the standard input and output to a debugger, until either side ends."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect("\0" + address)

    def send_input() -> None:
        with suppress(OSError):
            while data := os.read(0, 64 * 1024):
                connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)

    threading.Thread(target=send_input, daemon=True).start()
    while data := connection.recv(64 * 1024):
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()


def main(arguments: Sequence[str]) -> None:
    """Run one of the commands."""
    match arguments:
        case ["stacks", seconds, *root]:
            answer = WorkerInspection(stacks=read_stacks(next(map(int, root), None), float(seconds)))
        case ["debuggers", *root]:
            answer = WorkerInspection(debuggers=find_debuggers(_list_processes(next(map(int, root), None))))
        case ["attach", address]:
            attach(address)
            return
        case _:
            raise SystemExit(__doc__)
    print(json.dumps(asdict(answer)))


if __name__ == "__main__":
    main(sys.argv[1:])
