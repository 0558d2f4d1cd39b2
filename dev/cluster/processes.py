"""Starts and stops the cluster's background processes, with a PID file each so that later commands find them."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from dev.cluster import cgroups, network
from dev.cluster.command import ClusterError
from dev.cluster.components import Component

# A larger log is deleted when its process starts, so that logs do not grow with every `up`.
LOG_LIMIT = 20_000_000


@dataclass(frozen=True, slots=True)
class ProcessRecord:
    """Identifies a process. A PID can be reused, but not together with the same start time."""

    pid: int
    ticks: int


def start_ticks(pid: int) -> int | None:
    """Return the process's start time in clock ticks since boot, or None if it does not exist or is a zombie."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    # The second field is the command name in parentheses, which may itself contain parentheses.
    fields = text.rpartition(")")[2].split()
    return None if fields[0] == "Z" else int(fields[19])


class Processes:
    """The started processes, recorded as files in a directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def ensure(self, component: Component) -> bool:
        """Start the component unless it is running, and return whether it was started."""
        if self.is_alive(component.name):
            return False
        _delete_large_log(component.log)
        self.folder.mkdir(parents=True, exist_ok=True)
        component.log.parent.mkdir(parents=True, exist_ok=True)
        prefix = network.inside(component.network)
        if component.mounts is not None:
            prefix.append(f"--mount={component.mounts}")
        with component.log.open("ab") as log:
            process = subprocess.Popen(
                [*prefix, "--", *component.argv],
                stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT,
                start_new_session=True, env={**os.environ, **dict(component.env)}, cwd=component.cwd or "/",
            )  # fmt: skip
        ticks = start_ticks(process.pid)
        with contextlib.suppress(ProcessLookupError):
            cgroups.enter(cgroups.SYSTEM, process.pid)
        if ticks is None or process.poll() is not None:
            raise ClusterError(f"{component.name} exited immediately: see {component.log}")
        self._file(component.name).write_text(json.dumps(asdict(ProcessRecord(process.pid, ticks))))
        return True

    def names(self) -> list[str]:
        """Return the names of all recorded processes, including dead ones."""
        return sorted(path.stem for path in self.folder.glob("*.json"))

    def pid(self, name: str) -> int | None:
        """Return the PID if the process is running."""
        try:
            record = ProcessRecord(**json.loads(self._file(name).read_text()))
        except OSError, ValueError, TypeError:
            return None
        return record.pid if start_ticks(record.pid) == record.ticks else None

    def is_alive(self, name: str) -> bool:
        """Return whether the recorded process is running."""
        return self.pid(name) is not None

    def stop(self, names: list[str], *, timeout: float = 3.0) -> None:
        """Send SIGTERM, send SIGKILL after `timeout` seconds, and delete the records."""
        pids = {name: pid for name in names if (pid := self.pid(name)) is not None}
        for pid in pids.values():
            _signal(pid, signal.SIGTERM)
        deadline = time.monotonic() + timeout
        while any(self.is_alive(name) for name in pids) and time.monotonic() < deadline:
            time.sleep(0.02)
        for name, pid in pids.items():
            if self.is_alive(name):
                _signal(pid, signal.SIGKILL)
        for name in names:
            self._file(name).unlink(missing_ok=True)

    def _file(self, name: str) -> Path:
        return self.folder / f"{name}.json"


def _signal(pid: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def _delete_large_log(log: Path) -> None:
    if log.exists() and log.stat().st_size > LOG_LIMIT:
        log.unlink()
