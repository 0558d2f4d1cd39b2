"""Checks of snapshots in the background that need one process with a GPU. The argument names one of them."""

import statistics
import sys
import time
import weakref
from unittest.mock import patch

import torch

from disttrain_runtime.recovery.snapshots import deferred, schedule, state_file
from disttrain_runtime.serialization.host_copy import HostCopy
from support.scenarios import early_writers
from support.scenarios.early_writers import MOMENTS, WRITERS, Counts, count_outcomes, open_rank

DEVICE = torch.device(0)


def count(writer):
    return count_outcomes(writer, DEVICE)


def check_early_writers():
    for name, writer in WRITERS.items():
        counts = count(writer)
        print(name, counts)
        if writer in (*early_writers.WAITING_WRITERS, *early_writers.HARMLESS_WRITERS, early_writers.broadcast_buffers):
            assert counts == Counts(kept=len(MOMENTS)), name
        else:
            assert counts.kept and counts.discarded and not counts.torn, name


def check_missing_guard():
    with patch.object(deferred.DeferredState, "rejected", property(lambda _: [], lambda *_: None), create=True):
        assert count(WRITERS["flip_inner_value"]).torn


def check_missing_wait():
    """Only the copies in the background omit the wait for their event, so that the blocking snapshots are right."""

    class Unawaited(HostCopy):
        def read(self):
            return self._tensors

    write = deferred.DeferredState.write

    def write_without_waits(*args, **kwargs):
        with patch.object(state_file, "HostCopy", Unawaited):
            write(*args, **kwargs)

    with patch.object(deferred.DeferredState, "write", write_without_waits):
        assert count(early_writers.update_normally).torn == len(MOMENTS)


def check_full_device():
    with open_rank(DEVICE) as rank, patch.object(deferred, "DEVICE_RESERVE_BYTES", 2**60):
        for _ in range(3):
            rank.train()
            rank.sync()
        assert rank.snapshots.latest.step == 4 and "free memory" in rank.snapshots.describe().blocking_reason


def check_offloaded_memory():
    """The copy takes several times as long as `empty_cache` waits for a thread that stands still."""
    with open_rank(DEVICE) as rank:
        rank.train()
        rank.sync()
        rank.train()
        rank.snapshots.finish_copy()
        with patch.object(rank.gate, "pass_point", lambda: time.sleep(0.3)):
            rank.sync()
            state = rank.optimizer.state[rank.model.embedding.weight]
            storage = weakref.ref(state["momentum_buffer"].untyped_storage())
            state["momentum_buffer"] = state["momentum_buffer"].cpu()
            assert storage() is not None
            torch.get_device_module().empty_cache()
            del rank.gate.state
            assert storage() is None


def check_graph_capture():
    def capture(rank):
        values, graph = torch.ones(1, device=DEVICE), torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            values.add_(1)
        yield

    assert count(capture) == Counts(kept=len(MOMENTS))


def count_waits(function):
    before = torch.simgpu.host_waits.total()
    function()
    return torch.simgpu.host_waits.total() - before


def check_waits_in_the_pause():
    """The number does not depend on the size of the state, unlike the number for a blocking snapshot."""
    with open_rank(DEVICE) as rank:
        rank.train()
        rank.sync()  # The first one also uploads the factors of the hash.
        rank.train()
        rank.snapshots.finish_copy()
        blocking = count_waits(lambda: rank.sync(is_blocking=True))
        rank.train()
        background = count_waits(rank.sync)
        print(f"waits for the device: {background} in the background, {blocking} blocking")
        assert background <= 9 < blocking


def check_pause():
    """Print the pauses for 1 GB of state, beside 0.5 s of kernels in each step."""
    pauses = {True: [], False: []}
    matrix = torch.randn(4096, 4096, device=DEVICE)
    with patch.object(early_writers, "ROWS", 830_000), open_rank(DEVICE, fetch_bytes=state_file._FETCH_BYTES) as rank:
        for is_blocking in (True, False) * 6:
            rank.snapshots.schedule.costs = schedule.CostMeter()
            torch.cuda.synchronize()
            began = time.monotonic()
            rank.sync(is_blocking=is_blocking)
            pause = time.monotonic() - began
            rank.gate.open()
            while time.monotonic() < began + pause + 0.5:
                (matrix @ matrix).sum().item()
            rank.train()
            pauses[is_blocking].append(pause + (0 if is_blocking else rank.snapshots.copy.waited_seconds))
            rank.snapshots.finish_copy()
            assert rank.snapshots.latest.step == rank.point.step
    blocking, background = (statistics.median(pauses[each][1:]) for each in (True, False))
    print(f"PAUSE {background:.3f} s in the background, {blocking:.3f} s blocking")


if __name__ == "__main__":
    globals()[f"check_{sys.argv[1]}"]()
