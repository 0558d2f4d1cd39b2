"""Starts the cluster's processes and waits for them to become ready, failing early if one exits."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from dev.cluster.command import ClusterError
from dev.cluster.components import Component
from dev.cluster.processes import Processes
from dev.cluster.progress import Step

# Ten times the slowest start observed, which took 20 s on two busy cores.
TIMEOUT_SECONDS = 200.0
POLL_SECONDS = 0.1
LAST_LINES = 8


class Startup:
    """Tracks the processes of one `up` command and shows its progress."""

    def __init__(self, processes: Processes, progress: Step) -> None:
        self._processes = processes
        self._progress = progress
        self._logs: dict[str, Path] = {}
        self.num_started = 0

    def start(self, component: Component) -> None:
        """Start the component unless it is running."""
        self.num_started += self._processes.ensure(component)
        self._logs[component.name] = component.log

    def wait(self, description: str, is_ready: Callable[[], bool], *, timeout: float = TIMEOUT_SECONDS) -> None:
        """Wait until `is_ready()` is true. Raises ClusterError if a process exits or `timeout` seconds pass."""
        deadline = time.monotonic() + timeout
        self._progress.note = f"waiting for {description}"
        while not is_ready():
            for name, log in self._logs.items():
                if not self._processes.is_alive(name):
                    raise ClusterError(f"{name} exited during startup: see {log}\n{_tail(log)}")
            if time.monotonic() > deadline:
                logs = ", ".join(str(log) for log in self._logs.values())
                raise ClusterError(f"timed out after {timeout:.0f} s waiting for {description}; see {logs}")
            time.sleep(POLL_SECONDS)


def _tail(log: Path) -> str:
    lines = log.read_text(errors="replace").splitlines()[-LAST_LINES:]
    return "\n".join(f"    {text[:300]}" for text in lines)
