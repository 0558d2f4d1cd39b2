"""Answers `disttrain stacks` inside a rank, with one stack or with the samples of some seconds.

A thread of the rank takes the samples, because repeated signals could crash a process that is running Python code. The
program that asks listens on a Unix socket, so the rank needs none of its own.
"""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict

from disttrain_contract.inspection import Frame, RankStacks, StackSample
from disttrain_runtime.rank.stacks import read_frames
from disttrain_runtime.system.user_code import is_user_file

SAMPLE_SECONDS = 0.019
"""It is not a round number, so that the samples do not keep hitting the same moment of a step."""
MAX_SAMPLES = 2000
SEND_SECONDS = 10.0


def start_profile(address: str, seconds: float, thread_id: int) -> None:
    """Send the stacks of a thread to an abstract socket in the background. With 0 seconds, it is one whole stack."""
    with suppress(RuntimeError):  # No more threads can be started.
        threading.Thread(target=_send, args=(address, seconds, thread_id), name="disttrain-stacks", daemon=True).start()


def _send(address: str, seconds: float, thread_id: int) -> None:
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:  # The program that has asked may have left.
        connection.settimeout(SEND_SECONDS)
        connection.connect("\0" + address)
        stacks = RankStacks(rank=int(os.environ.get("RANK", "0")), samples=take_samples(thread_id, seconds))
        connection.sendall(json.dumps(asdict(stacks)).encode() + b"\n")


def take_samples(thread_id: int, seconds: float) -> tuple[StackSample, ...]:
    """Sample a thread, or the main thread once that has ended."""
    counts: Counter[tuple[Frame, ...]] = Counter()
    interval = max(SAMPLE_SECONDS, seconds / MAX_SAMPLES)
    end = time.monotonic() + seconds
    while frames := read_frames(thread_id) or read_frames(threading.main_thread().ident or 0):
        if not seconds:
            return (StackSample(frames=frames),)
        counts[reduce_frames(frames)] += 1
        if time.monotonic() >= end:
            break
        time.sleep(interval)
    return tuple(StackSample(frames=frames, count=count) for frames, count in counts.items())


def reduce_frames(frames: Sequence[Frame]) -> tuple[Frame, ...]:
    """Return the innermost frame, and the innermost one of the user's code if that is another."""
    own = next((frame for frame in frames if is_user_file(frame.file)), frames[0])
    return tuple(dict.fromkeys((frames[0], own)))
