"""Finds the rank processes of a pod through /proc. `disttrain verify` uses this to kill all of them.

A rank is a child of the agent that leads its own session, which excludes DataLoader workers and orphans. Its number
comes from its process name or its environment. The fork server is not a rank.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from disttrain_runtime.system.process import FORK_SERVER
from disttrain_runtime.system.procfs import read_environment, read_stat_fields

_RANK_NAME = re.compile(r"rank-(\d+)")
_PARENT, _SESSION = 4 - 3, 6 - 3
"""The indexes of fields 4 and 6 of /proc/PID/stat in the result of `read_stat_fields`."""


@dataclass(frozen=True, slots=True)
class RunningRank:
    """A rank and its process."""

    rank: int
    pid: int


def identify_rank(name: str, environment: Mapping[str, str]) -> int | None:
    """Return the rank of a process with this name and environment, or None if it is not a rank.

    The name takes precedence, because /proc shows the fork server's environment for a forked rank.
    """
    if match := _RANK_NAME.fullmatch(name):
        return int(match[1])
    text = environment.get("RANK", "") if not _is_pod_command(environment) else ""
    return int(text) if name != FORK_SERVER and text.isdecimal() else None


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
                environment = read_environment(pid)
                rank = identify_rank((folder / "comm").read_text(errors="replace").strip(), environment)
                if rank is not None:
                    has_ranks = True
                    yield RunningRank(rank, pid)
                elif _is_pod_command(environment) and environment.get("ROLE_RANK", "").isdecimal():
                    commands.append(RunningRank(int(environment["ROLE_RANK"]), pid))
    yield from () if has_ranks else commands
