"""Samples the memory of the operator and the workers on the local cluster, and finds growth."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import psutil

from support.harness.cluster import Job

MAX_GROWTH = 1.1
ROLES = frozenset({"operator", "agent", "snapshots", "fork-server", "rank"})


@dataclass(frozen=True)
class Sample:
    """The resident memory of one process. The role `snapshots` stands for the memory files that an agent holds."""

    role: str
    pid: int
    age_seconds: int
    megabytes: float


def sample_memory(job: Job) -> Iterator[Sample]:
    """Yield a sample for each operator, and for each agent, fork server and rank of a job."""
    uids = job.uids().values()
    for process in psutil.process_iter():
        with suppress(OSError, psutil.Error):  # The process has exited.
            cgroup = Path(f"/proc/{process.pid}/cgroup").read_text()
            if "kubepods" in cgroup and (role := _find_role(process, any(uid in cgroup for uid in uids))):
                age = round(time.time() - process.create_time())
                yield Sample(role, process.pid, age, round(process.memory_info().rss / 1e6, 1))
                if role == "agent":
                    yield Sample("snapshots", process.pid, age, round(_measure_memory_files(process.pid) / 1e6, 1))


def _find_role(process: psutil.Process, is_in_job: bool) -> str | None:
    if "disttrain_operator" in process.cmdline():
        return "operator"
    name, parent = process.name(), psutil.Process(process.ppid()).name()
    if not is_in_job:
        return None
    if name == "fork-server":
        return name
    if name.startswith("rank-") and parent != name:
        return "rank"
    return "agent" if parent.startswith("containerd") and process.children() else None


def _measure_memory_files(pid: int) -> int:
    files = (file.stat() for file in Path(f"/proc/{pid}/fd").iterdir() if str(file.readlink()).startswith("/memfd:"))
    return sum({file.st_ino: 512 * file.st_blocks for file in files}.values())


def compare_memory(rounds: Sequence[Sequence[Sample]]) -> dict[str, tuple[float, float]]:
    """Return, by role, the median megabytes of its largest process in the first and in the last third of the rounds."""
    result = {}
    for role in sorted({sample.role for samples in rounds for sample in samples}):
        sizes = ([sample.megabytes for sample in samples if sample.role == role] for samples in rounds)
        largest = [max(each) for each in sizes if each]
        third = max(1, len(largest) // 3)
        result[role] = median(largest[:third]), median(largest[-third:])
    return result


def list_oldest(rounds: Sequence[Sequence[Sample]]) -> dict[str, dict[int, float]]:
    """Return, by role, the megabytes of its longest-lived process at each age. Faults replace most processes early."""
    samples = sorted((sample for samples in rounds for sample in samples), key=lambda sample: sample.age_seconds)
    oldest = {sample.role: sample.pid for sample in samples}
    return {
        role: {each.age_seconds: each.megabytes for each in samples if (each.role, each.pid) == (role, pid)}
        for role, pid in oldest.items()
    }
