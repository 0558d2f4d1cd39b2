"""A command that is torchrun itself: how it is known, and how it is told its place. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

from disttrain_contract.messages import Membership

_LAUNCHERS = frozenset({"torch.distributed.run", "torch.distributed.launch"})


def is_torchrun(command: Sequence[str]) -> bool:
    """torchrun starts the ranks of a pod by itself: it is started once, as `torchrun …` or `python -m …run …`."""
    return _options_at(command) is not None


def add_torchrun_options(command: Sequence[str], place: Mapping[str, str]) -> tuple[str, ...]:
    """torchrun's command with what `torchrun_env` says in front of the user's own options, which win. From its environment its ranks
    would have it, too, and a torchrun that one of these starts, for an evaluation, would take it for its own."""
    at = _options_at(command) or 0
    options = (f"--{name.removeprefix('PET_').lower()}={value}" for name, value in place.items())
    return (*command[:at], *options, *command[at:])


def _options_at(command: Sequence[str]) -> int | None:
    """Where torchrun's options begin. None: it is another program."""
    if command and PurePosixPath(command[0]).name == "torchrun":
        return 1
    at = command.index("-m") + 2 if "-m" in command else 0
    return at if 0 < at <= len(command) and command[at - 1] in _LAUNCHERS else None


def torchrun_env(members: Membership, worker_index: int) -> dict[str, str]:
    """What tells a torchrun where it belongs."""
    return {
        "PET_NNODES": str(members.workers),
        "PET_NPROC_PER_NODE": str(members.processes_per_worker),
        "PET_NODE_RANK": str(worker_index),
        "PET_MASTER_ADDR": members.master_addr,
        "PET_MASTER_PORT": str(members.master_port),
    }
