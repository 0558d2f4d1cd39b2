"""A worker's use of resources. It is measured on request, and never stored in the API server."""

from __future__ import annotations

from dataclasses import dataclass

MODULE = "disttrain_runtime.agent.usage"
"""Prints one `WorkerUsage` as JSON."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuUsage:
    """One GPU. A figure is None if the driver does not report it, as for the utilization of a partitioned GPU."""

    utilization_percent: int | None = None
    used_bytes: int | None = None
    total_bytes: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerUsage:
    """All processes of a worker. The memory includes /dev/shm but not the page cache."""

    cpu_cores: float | None = None
    memory_bytes: int | None = None
    gpus: tuple[GpuUsage, ...] = ()
