"""Asks running workers for their CPU, memory and GPU use. This needs no metrics server and writes nothing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from multiprocessing.pool import ThreadPool

from disttrain.sdk import errors, paths
from disttrain.sdk.job import Worker
from disttrain.sdk.transport import Transport
from disttrain_contract import names
from disttrain_contract.decode import build, parse_object
from disttrain_contract.paths import BUNDLE_PYTHON
from disttrain_contract.usage import MODULE, GpuUsage, WorkerUsage
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.template import get_trainer

TIMEOUT_SECONDS = 6.0
_MAX_CONNECTIONS = 32


def collect_usage(workers: Sequence[Worker], measure: Callable[[Worker], str]) -> dict[str, WorkerUsage]:
    """Return the use of each running worker by name, except the workers for which `measure` fails or takes too long."""
    running = [worker for worker in workers if "running" in (worker.container.get("state") or {})]
    found = {}

    def collect(worker: Worker) -> None:
        with suppress(errors.DisttrainError, OSError, ValueError):
            found[worker.name] = build(WorkerUsage, parse_object(measure(worker)))

    if running:
        # Unlike an executor, this pool does not keep the program waiting for a node that never answers.
        with ThreadPool(min(len(running), _MAX_CONNECTIONS)) as pool:
            pool.map_async(collect, running, chunksize=1).wait(TIMEOUT_SECONDS)
    return found.copy()


def measure_in_pod(transport: Transport, namespace: str, worker: Worker) -> str:
    """Return the output of the measuring program in a worker's container."""
    command = (str(BUNDLE_PYTHON), "-m", MODULE)
    with closing(transport.execute(paths.execute(namespace, worker.name), command, names.CONTAINER)) as execution:
        return execution.line(TIMEOUT_SECONDS) or ""


def describe_usage(worker: Worker, usage: WorkerUsage | None) -> list[str]:
    """Return one line with the CPU and the memory next to the pod's limits, and one for each GPU."""
    if usage is None:
        return []
    limits = raw.obj(raw.obj(get_trainer(raw.obj(worker.raw, "spec")), "resources"), "limits")
    parts = []
    if usage.cpu_cores is not None:
        cores = quantity.parse(limits.get("cpu"))
        parts.append(f"CPU {usage.cpu_cores:.1f}" + (f" of {float(cores):g}" if cores else ""))
    if usage.memory_bytes is not None:
        parts.append(_describe_memory(usage.memory_bytes, int(quantity.parse(limits.get("memory")) or 0)))
    return [", ".join(parts), *(f"GPU {index}: {_describe_gpu(gpu)}" for index, gpu in enumerate(usage.gpus))]


def _describe_gpu(gpu: GpuUsage) -> str:
    parts = [f"{gpu.utilization_percent}%"] if gpu.utilization_percent is not None else []
    if gpu.used_bytes is not None:
        parts.append(_describe_memory(gpu.used_bytes, gpu.total_bytes))
    return ", ".join(parts) or "not reported by the driver"


def _describe_memory(used: int, limit: int | None) -> str:
    return f"memory {used / 2**30:.2f}" + (f" of {limit / 2**30:.4g}" if limit else "") + " GiB"
