"""Support for jobs whose `spec.command` is torchrun itself.

torchrun starts the ranks of its pod, so the agent runs it once per pod and passes it the rendezvous options.
`agent.launch` builds that command line and environment with this module, and `sdk.client` calls `is_torchrun`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

from disttrain_contract.messages import Membership

_LAUNCHERS = frozenset({"torch.distributed.run", "torch.distributed.launch"})


def is_torchrun(command: Sequence[str]) -> bool:
    """Return whether the command is `torchrun ...` or `python -m torch.distributed.run ...` (or `.launch`)."""
    return _find_options_index(command) is not None


def add_torchrun_options(command: Sequence[str], settings: Mapping[str, str]) -> tuple[str, ...]:
    """Insert rendezvous options into a torchrun command, before the user's options so that those take precedence.

    The values are passed as options because ranks would inherit PET_* environment variables. A nested torchrun that a
    rank starts, for example for evaluation, would then try to join the training group.

    Args:
        command: A command for which `is_torchrun` is true.
        settings: The result of `torchrun_env`.
    """
    index = _find_options_index(command) or 0
    options = (f"--{name.removeprefix('PET_').lower()}={value}" for name, value in settings.items())
    return (*command[:index], *options, *command[index:])


def _find_options_index(command: Sequence[str]) -> int | None:
    """Return the index at which torchrun's options begin, or None if the command is not torchrun."""
    if command and PurePosixPath(command[0]).name == "torchrun":
        return 1
    index = command.index("-m") + 2 if "-m" in command else 0
    return index if 0 < index <= len(command) and command[index - 1] in _LAUNCHERS else None


def torchrun_env(members: Membership, worker_index: int) -> dict[str, str]:
    """Return the rendezvous settings of one worker, keyed by torchrun's environment variable names."""
    return {
        "PET_NNODES": str(members.workers),
        "PET_NPROC_PER_NODE": str(members.processes_per_worker),
        "PET_NODE_RANK": str(worker_index),
        "PET_MASTER_ADDR": members.master_addr,
        "PET_MASTER_PORT": str(members.master_port),
    }
