"""Tells a slow download or upload from a stalled one, by the counters of a rank's TCP connections. Pure.

Each connection is judged by itself, because the small messages of thousands of peers would add up to a transfer.
"""

from __future__ import annotations

from collections.abc import Mapping

from disttrain_contract.stall import Phase
from disttrain_runtime.agent.watchdog.detection import WAITING_SECONDS
from disttrain_runtime.agent.watchdog.timers import MAX_CHUNK_SECONDS, StallTimer, uses_storage
from disttrain_runtime.system.procfs import MIN_PROGRESS_BYTES

SAMPLE_SECONDS = 1.0


def may_be_transferring(timer: StallTimer) -> bool:
    """Return whether to begin measuring a rank. Short steps are not measured."""
    heartbeat = timer.sample.heartbeat
    if heartbeat is None or uses_storage(heartbeat) or heartbeat.phase is Phase.LOADING:
        return timer.stalled_seconds >= SAMPLE_SECONDS
    if heartbeat.phase is Phase.RENDEZVOUS:
        return False  # Polling the store carries as many bytes as a slow download.
    return timer.stalled_seconds >= WAITING_SECONDS


class TrafficMeter:
    """Follows the connections of one rank and its descendants."""

    def __init__(self) -> None:
        self._windows: dict[int, tuple[float, int]] = {}
        """For each connection, the time and the counter at the start of its current window."""

    def update(self, counters: Mapping[int, int], now: float) -> bool:
        """Add a sample, and return whether a connection has carried `MIN_PROGRESS_BYTES` within its window."""
        windows = {}
        has_progressed = False
        for inode, count in counters.items():
            since, before = self._windows.get(inode, (now, count))
            is_enough = count - before >= MIN_PROGRESS_BYTES
            windows[inode] = (now, count) if is_enough or now - since >= MAX_CHUNK_SECONDS else (since, before)
            has_progressed |= is_enough
        self._windows = windows
        return has_progressed
