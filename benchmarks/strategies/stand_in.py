"""Stands in for the agent. Without one, a rank keeps no state for a recovery, and would look cheaper than in a job."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from threading import Thread

from disttrain_contract import env as contract
from disttrain_runtime.agent.ranks.snapshot_memory import SnapshotMemory


def stand_in_for_agent(on_message: Callable[[str], object] = lambda _: None) -> int:
    """Give this rank in-memory files of its own, and return the descriptor of its report socket."""
    os.environ[contract.SHARD_FILES] = SnapshotMemory().get_paths(int(os.environ.get("WORLD_SIZE", "1")))
    own, agent = socket.socketpair()

    def read_messages() -> None:
        for line in agent.makefile():
            on_message(line)

    Thread(target=read_messages, daemon=True).start()
    return own.detach()
