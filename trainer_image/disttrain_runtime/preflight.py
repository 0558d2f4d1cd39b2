"""One round of the preflight check on one device. `agent.preflight` runs this module, and kills it if it hangs.

All operands are small integers. They are exact in TF32, and their sums are exact in float32 in any order, so results
are compared without a tolerance. A time is the best of several repetitions, because noise only ever adds to it.
"""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import suppress
from dataclasses import asdict

import torch
import torch.distributed as dist

from disttrain_contract.failures import FailureClass
from disttrain_contract.preflight import RESULT_PREFIX, PreflightOutcome, PreflightResult
from disttrain_runtime.config import RankInfo
from disttrain_runtime.distributed.rendezvous import form_group, select_device
from disttrain_runtime.distributed.reverse_lookups import disable_reverse_lookups
from disttrain_runtime.errors import HardwareError, classify_failure

MIN_REPETITIONS = 3
MIN_SECONDS = 0.5
"""How long an operation is repeated. An idle GPU needs some time to raise its clock rate."""
MIN_FREE_BYTES = 1 << 30
"""The GPU memory for the operands, cuBLAS and NCCL, whose errors do not always show that memory is the cause."""


def check_product(device: torch.device) -> float:
    """Return the seconds of a matrix product. Raises HardwareError if its result is wrong."""
    size = 256 if device.type == "cpu" else 2048
    left, right = torch.randint(-8, 9, (2, size, size), dtype=torch.float32)
    operands = left.to(device), right.to(device)
    torch.set_float32_matmul_precision("high")  # The first product uses the tensor cores, and the others do not.
    first = torch.mm(*operands)
    torch.set_float32_matmul_precision("highest")
    # Freivalds' algorithm verifies a product in quadratic time.
    vector = torch.randint(1, 1024, (size,), dtype=torch.float64)
    is_right = torch.equal(first.cpu().double() @ vector, left.double() @ (right.double() @ vector))
    times: list[float] = []
    began = time.perf_counter()
    while is_right and _needs_repetition(times, began):
        start = _read_clock(device)
        product = torch.mm(*operands)
        times.append(_read_clock(device) - start)
        is_right = torch.equal(product, first)
    if not is_right:
        raise HardwareError("a matrix product had a wrong result")
    return min(times)


def check_all_reduce(device: torch.device, elements: int) -> float:
    """Return the seconds of an all-reduce. Raises HardwareError if its result is wrong. Collective."""
    pattern = (torch.arange(elements, dtype=torch.float32) % 251).to(device)
    expected = pattern * sum(range(1, dist.get_world_size() + 1))
    times: list[float] = []
    dist.all_reduce(pattern.clone())  # The first one opens the connections.
    began = _read_clock(device)
    repeats = torch.ones(1)
    while repeats.item():
        values = pattern * (dist.get_rank() + 1)
        start = _read_clock(device)
        dist.all_reduce(values)
        times.append(_read_clock(device) - start)
        if not torch.equal(values, expected):
            raise HardwareError("an all-reduce had a wrong result")
        repeats.fill_(_needs_repetition(times, began))
        dist.all_reduce(repeats)
    with suppress(RuntimeError):  # No process exits while another still needs it for the loop.
        dist.all_reduce(repeats)
    return min(times)


def _needs_repetition(times: list[float], began: float) -> bool:
    return len(times) < MIN_REPETITIONS or time.perf_counter() - began < MIN_SECONDS


def _read_clock(device: torch.device) -> float:
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()


def run_round(rank_info: RankInfo) -> PreflightResult:
    """Check the device and the links inside the pod, or the link to another pod if the group has one. Collective."""
    device = select_device(rank_info)
    model = f"CPU {torch.backends.cpu.get_cpu_capability()}"
    elements = 1_000_000
    if device.type == "cuda":
        torch.cuda.set_device(device)
        if hasattr(torch.cuda, "mem_get_info") and torch.cuda.mem_get_info(device)[0] < MIN_FREE_BYTES:
            raise MemoryError("less than 1 GiB of GPU memory is free")
        model = torch.cuda.get_device_name(device)
        elements = 8_000_000
    is_alone = rank_info.world_size == rank_info.local_world_size
    seconds = check_product(device) if is_alone else 0.0
    if rank_info.world_size > 1:
        disable_reverse_lookups()
        form_group(rank_info, lambda: False)
        all_reduce_seconds = check_all_reduce(device, elements)
        seconds = seconds if is_alone else all_reduce_seconds
    return PreflightResult(
        outcome=PreflightOutcome.PASSED,
        seconds=seconds,
        megabytes=elements * 4e-6,
        model=model,
        is_cpu=device.type != "cuda",
    )


def main() -> None:
    """Print the result of the round that the environment describes, and exit."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    try:
        result = run_round(RankInfo.from_env(os.environ))
    except Exception as error:
        failure = classify_failure(error)
        outcome = PreflightOutcome.FAILED
        if failure.failure_class is FailureClass.HARDWARE:
            outcome = PreflightOutcome.WRONG
        elif isinstance(error, MemoryError) or "out of memory" in str(error):
            outcome = PreflightOutcome.SKIPPED
        sys.stderr.write(failure.traceback)
        result = PreflightResult(outcome=outcome, message=failure.message)
    os.write(1, f"\n{RESULT_PREFIX}{json.dumps(asdict(result))}\n".encode())
    os._exit(0)  # Destructors may wait for a faulty device or peer.


if __name__ == "__main__":
    main()
