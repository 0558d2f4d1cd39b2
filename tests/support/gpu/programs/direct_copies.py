"""Checks of the copies from a GPU into a snapshot's registered memory. The arguments name the checks."""

import os
import sys
import threading
from contextlib import contextmanager
from unittest.mock import patch

import torch

from disttrain_runtime.recovery.snapshots import allocation, deferred, pinned_file, taker
from disttrain_runtime.recovery.snapshots.pinned_file import PinnedFile
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.packed import PackedState
from support.scenarios import early_writers
from support.scenarios.early_writers import LAST, MOMENTS, Counts, count_outcomes, open_rank

DEVICE = torch.device(0)


@contextmanager
def pin_small_states():
    with (
        patch.object(pinned_file, "MIN_PINNED_BYTES", 1),
        patch.object(pinned_file, "SEGMENT_BYTES", 32 * 4096),
        patch.object(PinnedFile, "_is_trusted", True),
    ):
        yield


def build_state(rows=100):
    """Return tensors that span segments, and tiny ones on a GPU between tensors of the CPU."""
    last = torch.device(torch.accelerator.device_count() - 1)
    tensors = [torch.rand(3), torch.rand(16, device=DEVICE), torch.rand(5), torch.rand((), device=last), torch.rand(2)]
    tensors += [torch.rand(rows, 1000, device=DEVICE).t(), torch.rand(70_001, device=last).bfloat16()[1:]]
    return [*tensors, torch.ones(0, device=DEVICE), torch.rand(40_000), torch.rand(9, device=DEVICE) > 0.5]


def write_and_compare(file, tensors):
    file.write(PackedState({"state": tensors}))
    torch.testing.assert_close(file.read()["state"], tensors, rtol=0, atol=0, check_device=False)


def check_file_has_the_state():
    file = StateFile(can_pin=True)
    for rows in (100, 100, 300, 50):
        write_and_compare(file, build_state(rows))
    assert file.pinned.nbytes > 300 * 4000
    file.release()
    assert (file.pinned.nbytes, file.allocated_bytes) == (0, 0)
    write_and_compare(file, build_state())
    assert file.pinned.nbytes and PinnedFile._is_trusted


def check_host_copies_only_samples():
    file, tensors = StateFile(can_pin=True), [torch.rand(2**20, device=DEVICE)]
    before, waits = torch.simgpu.count_transferred_bytes(), torch.simgpu.host_waits.total()
    with patch.object(pinned_file, "SEGMENT_BYTES", 2**20):
        file.write(PackedState({"state": tensors}))
    direct, staged = (now - then for now, then in zip(torch.simgpu.count_transferred_bytes(), before, strict=True))
    assert (direct, staged) == (tensors[0].nbytes, 4 * 4096)
    assert torch.simgpu.host_waits.total() - waits == 1


def check_plain_copy_takes_over():
    for variable in ("SIMGPU_NO_PINNING", "SIMGPU_STALE_PAGES"):
        with patch.dict(os.environ, {variable: "1"}), pin_small_states():
            write_and_compare(StateFile(can_pin=True), build_state())
            assert not PinnedFile._is_trusted


def check_failed_background_copy_is_discarded():
    with open_rank(DEVICE) as rank, patch.dict(os.environ, SIMGPU_STALE_PAGES="1"):
        rank.train()
        rank.sync()
        rank.snapshots.finish_copy()
        assert rank.snapshots.latest.step == 1 and rank.snapshots.needs_retry
        rank.sync()
        assert rank.snapshots.latest.step == 3
        saved = rank.snapshots.open_latest().read_state()
        assert torch.equal(saved["embedding.weight"], rank.model.embedding.weight.cpu())


def check_early_writers():
    for writer in (early_writers.update_normally, early_writers.free_storage):
        assert count_outcomes(writer, DEVICE) == Counts(kept=len(MOMENTS))
    counts = count_outcomes(early_writers.perturb_and_restore, DEVICE)
    assert counts.kept and counts.discarded and not counts.torn


def check_stream_waits_instead_of_the_host():
    arrived, finish = threading.Event(), deferred.DeferredState.finish_writes

    def finish_late(state):
        assert arrived.wait(60)
        finish(state)

    with open_rank(DEVICE) as rank, patch.object(deferred.DeferredState, "finish_writes", finish_late):
        rank.train()
        weight = rank.model.embedding.weight.detach().cpu()
        rank.sync()
        rank.train()  # This would wait for `arrived` if the host had to.
        assert len(rank.snapshots.copy._stream_waits) == 1
        arrived.set()
        rank.gate.advance(LAST)
        rank.snapshots.finish_copy()
        assert rank.snapshots.latest.step == 2
        assert torch.equal(rank.snapshots.open_latest().read_state()["embedding.weight"], weight)


def check_second_generation_is_registered_in_advance():
    with patch.object(taker, "_BACKGROUND_ALLOCATION_BYTES", 0), open_rank(DEVICE) as rank:
        rank.snapshots._wait_for_allocation()
        pinned = rank.snapshots.memory.pinned_bytes
        rank.train()
        rank.sync()
        rank.snapshots.finish_copy()
        assert rank.snapshots.latest.step == 2 and rank.snapshots.memory.pinned_bytes == pinned > 0


def check_capture_ends_the_registration():
    """Any call of CUDA in another thread would break the capture of a graph."""
    began, may_continue, calls, call_cuda = threading.Event(), threading.Event(), [], PinnedFile._call_cuda

    def call_slowly(*arguments):
        began.set()
        assert may_continue.wait(60)
        calls.append(arguments)
        return call_cuda(*arguments)

    file = StateFile(can_pin=True)
    packed = PackedState({"state": build_state()})
    plan = early_writers.Unused(own=packed, slices={}, files={0: [file]}, list_allocations=lambda: [(file, 2**20)])
    graph = torch.get_device_module().CUDAGraph
    with (
        patch.object(PinnedFile, "_call_cuda", call_slowly),
        patch.object(graph, "capture_begin", lambda _: len(calls)),
    ):
        threads = allocation.Allocation(plan, 0)
        assert began.wait(60)
        stop_pinning = threading.Thread(target=lambda: (wait_until_stopped(threads), may_continue.set()))
        stop_pinning.start()
        assert graph.capture_begin(None) == 1
        threads.finish()
    assert len(calls) == 1
    write_and_compare(file, build_state())


def wait_until_stopped(threads):
    while threads._may_pin:
        os.sched_yield()


if __name__ == "__main__":
    for name in sys.argv[1:]:
        with pin_small_states():
            globals()[f"check_{name}"]()
