"""The messages between rank 0 (`mirror`) and its mirror process (`mirror_main`), one JSON object per line."""

from __future__ import annotations

import json
import socket
from dataclasses import asdict, dataclass

from disttrain_contract.compat import StrEnum
from disttrain_contract.decode import build, parse_object
from disttrain_contract.env import ResumePolicy
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, FileEntry
from disttrain_runtime.run_record import RunRecord


class ChosenStepAction(StrEnum):
    """The requests that `chosen_step` needs besides the download."""

    LIST = "list"
    ABANDON = "abandon"


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorRequest:
    """A request to upload `step`, to download a checkpoint that matches `expected`, or else to check the access."""

    url: str
    job_dir: str
    holder: FenceHolder
    claimant: str
    call: str = ""
    """The directory of a framework's call on the volume. `url` already ends with it."""
    root_url: str = ""
    """The job's URL, if `url` is below it."""
    locks: str = ""
    """See `RemoteCheckpoints`."""
    draft: str = ""
    files: tuple[FileEntry, ...] = ()
    """If there are any, only these files of `draft` are uploaded, and nothing is committed."""
    keep: int = 1
    best_steps: tuple[int, ...] | None = ()
    after_step: int = -1
    chosen_step: int | None = None
    """The only step that may be downloaded, or the step for `action`."""
    action: ChosenStepAction | None = None
    step: int | None = None
    expected: ExpectedCheckpoint | None = None
    avoid: tuple[str, ...] = ()
    """Names of remote checkpoints that were downloaded before and could not be loaded."""
    run: RunRecord | None = None
    resume: str = ResumePolicy.IF_UNFINISHED

    def send(self, connection: socket.socket) -> None:
        """Send the request. Raises OSError if the mirror process has exited."""
        connection.sendall(json.dumps(asdict(self)).encode() + b"\n")


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorResponse:
    """The result of a request. A non-empty `reason` means that it failed."""

    name: str = ""
    """The name of the downloaded checkpoint, or empty if none was found."""
    step: int = 0
    digest: str = ""
    skipped: tuple[str, ...] = ()
    foreign: tuple[str, ...] = ()
    steps: tuple[int, ...] = ()
    files: tuple[str, ...] = ()
    """For `ChosenStepAction.LIST`, the job's marker if it exists, and otherwise all manifests."""
    reason: str = ""
    message: str = ""

    def encode(self) -> bytes:
        """Serialize the response as one line."""
        return json.dumps(asdict(self)).encode() + b"\n"


def decode_request(line: bytes) -> MirrorRequest:
    """Parse a request. Raises ValueError if it is malformed."""
    return build(MirrorRequest, parse_object(line))


def decode_response(line: bytes) -> MirrorResponse:
    """Parse a response. Raises ValueError if it is malformed."""
    return build(MirrorResponse, parse_object(line))
