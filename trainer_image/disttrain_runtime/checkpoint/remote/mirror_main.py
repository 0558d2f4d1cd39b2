"""The mirror process: copies committed checkpoints to the second tier, and back when the volume has none.

Neither training nor the writer waits for it: it reads what is already committed. It knows no torch; the libraries of the
store (and their event loops, threads and tens of megabytes) live here and die with it. The rank's end is `mirror`.
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import suppress
from pathlib import Path

from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.mirror_request import MirrorRequest, MirrorResponse, decode_request
from disttrain_runtime.checkpoint.remote.store import StoreError, connect, forget
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import classify_os_error, describe_os_error
from disttrain_runtime.errors import FencedError, RunChangedError
from disttrain_runtime.system import process

NICENESS = 15
"""Below the writer: the volume comes first."""
FENCED = "RemoteFenced"
RUN_CHANGED = "RunChanged"


def main(fd: int, rank: int) -> None:
    """Serve one rank until it ends, however it ends."""
    process.kill_on_parent_exit(rank)
    process.set_command_line(["disttrain-checkpoint-mirror"])
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # meant for the rank
    os.nice(NICENESS)
    line = socket.socket(fileno=fd)
    with line.makefile("rb") as requests:
        for text in requests:
            line.sendall(attempt(decode_request(text)).encode())


def attempt(request: MirrorRequest) -> MirrorResponse:
    """One request, whatever becomes of it."""
    step, volume = request.step or 0, Volume(Path(request.job_dir))
    fence = Fence(volume.job_dir, request.holder, request.claimant)
    try:
        remote = RemoteCheckpoints(connect(request.url), fence, request.run, request.resume)
        if request.expected is None:
            return MirrorResponse(step=step, digest=remote.copy(volume, step, request.keep))
        got = remote.fetch(volume, request.expected, request.avoid)
        return MirrorResponse(name=got.name, step=got.step, digest=got.digest, skipped=got.skipped, foreign=got.foreign)
    except StoreError as error:
        with suppress(Exception):  # there may be no library for it
            forget(request.url)
        return MirrorResponse(step=step, reason=error.reason, message=str(error))
    except FencedError as error:
        return MirrorResponse(step=step, reason=FENCED, message=str(error))
    except RunChangedError as error:
        return MirrorResponse(step=step, reason=RUN_CHANGED, message=str(error))
    except RejectedError as error:
        return MirrorResponse(step=step, reason="NotVerified", message=f"it did not verify on its way: {error}")
    except OSError as error:
        return MirrorResponse(step=step, reason=classify_os_error(error), message=describe_os_error(error, volume))
