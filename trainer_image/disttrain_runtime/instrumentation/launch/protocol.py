"""The messages between the processes of a job's command and the agent, one JSON object per line.

A process opens a connection and sends one `GroupEvent` or one `LaunchRequest`. Only a request is answered: with any
number of `Output` messages, followed by `Exit` or `RunAlone`.
"""

from __future__ import annotations

import json
import os
import resource
import socket
from dataclasses import asdict, dataclass
from typing import Any

from disttrain_contract.compat import StrEnum
from disttrain_contract.launchers import LauncherCall, LaunchSize
from disttrain_runtime.instrumentation.launch import SOCKET_VARIABLE

CONFIRM_SECONDS = 20.0
"""How long a program may run outside the job's group before it fails. It may only be warming up."""
_LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_MEMLOCK, resource.RLIMIT_STACK, resource.RLIMIT_CORE)


class GroupEventKind(StrEnum):
    """An action of a process."""

    JOINING = "joining"
    """It has called `init_process_group`."""
    JOINED = "joined"
    GAVE_UP = "gaveUp"
    """`init_process_group` has raised."""
    STEPPED = "stepped"
    """It has taken its first optimizer step."""
    STILL_STEPPING = "stillStepping"
    """It has taken another step, `CONFIRM_SECONDS` after the first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupEvent:
    """A fact about the default process group of one process."""

    kind: str
    pid: int
    session: int
    size: int = 0
    """The world size, or 0 without a group."""
    rank: int = 0
    unreachable_address: str = ""
    """The rendezvous address, if the other workers cannot meet there."""
    is_spawned: bool = False
    """The process was started by `multiprocessing`, as with `torch.multiprocessing.spawn`."""
    is_helper: bool = False
    """The process was started by one that was already training, for example to run an evaluation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessSettings:
    """The settings that a child inherits from a shell besides the environment, as set by `cd`, `umask` and `ulimit`."""

    directory: str
    umask: int
    limits: tuple[int, ...]

    @classmethod
    def capture(cls) -> ProcessSettings:
        """Return the settings of this process."""
        umask = os.umask(0o022)
        os.umask(umask)
        limits = tuple(resource.getrlimit(limit)[0] for limit in _LIMITS)
        return cls(directory=os.getcwd(), umask=umask, limits=limits)  # noqa: PTH109

    def apply(self) -> None:
        """Give this process the settings. Raises OSError or ValueError if that is not possible."""
        os.chdir(self.directory)
        os.umask(self.umask)
        for limit, soft in zip(_LIMITS, self.limits, strict=True):
            resource.setrlimit(limit, (soft, resource.getrlimit(limit)[1]))


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchRequest:
    """A launcher's request that the agent start its ranks."""

    pid: int
    call: LauncherCall
    argv: tuple[str, ...]
    """The command of a rank, in which `$(NAME)` is a variable as in `spec.command`."""
    environment: dict[str, str]
    settings: ProcessSettings
    outputs: tuple[int, ...]
    """The inodes of the launcher's stdout and stderr, which show whether the shell has redirected them."""


@dataclass(frozen=True, slots=True)
class Output:
    """Output of the ranks, which the launcher writes to its descriptor `fd`. Each character is one byte."""

    fd: int
    text: str


@dataclass(frozen=True, slots=True)
class Exit:
    """The ranks have ended, and the launcher exits with this code."""

    code: int


@dataclass(frozen=True, slots=True)
class RunAlone:
    """The launcher does not start the job's group, so it does its own work within this pod."""


Message = GroupEvent | LaunchRequest | Output | Exit | RunAlone
_TYPES = {kind.__name__: kind for kind in (GroupEvent, LaunchRequest, Output, Exit, RunAlone)}


def encode(message: Message) -> bytes:
    """Encode a message as one line."""
    return json.dumps([type(message).__name__, asdict(message)]).encode() + b"\n"


def decode(line: bytes) -> Message:
    """Decode one line. Raises ValueError if it is malformed."""
    try:
        name, fields = json.loads(line)
        message: Message = _TYPES[name](**(_decode_request(fields) if name == LaunchRequest.__name__ else fields))
    except (LookupError, TypeError) as error:
        raise ValueError(f"not a message: {error!r}") from error
    return message


def _decode_request(fields: dict[str, Any]) -> dict[str, Any]:
    call = LauncherCall(**fields["call"] | {"size": LaunchSize(**fields["call"]["size"])})
    return fields | {"call": call, "argv": tuple(fields["argv"]), "settings": ProcessSettings(**fields["settings"])}


def send_to_agent(message: GroupEvent | LaunchRequest, name: str | None = None) -> socket.socket:
    """Open a connection to the agent, send the message and return the connection.

    Args:
        message: The message.
        name: The name of the agent's socket. By default it is read from the environment.
    """
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(None)  # The program may have set a default.
        connection.connect("\0" + (name or os.environ[SOCKET_VARIABLE]))
        connection.sendall(encode(message))
    except BaseException:
        connection.close()
        raise
    return connection
