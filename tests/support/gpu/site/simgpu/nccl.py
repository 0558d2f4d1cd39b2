"""A c10d backend, registered as "nccl", that carries the simulated device's tensors over gloo under NCCL's rules.

- Its constructor connects and binds the device of LOCAL_RANK, as in torch 2.15. Tensors must be dense and on it.
- Operations run in order. Tags are ignored, and a send waits for its receive unless they are batched.
- A failed operation raises nothing and leaves arbitrary data. The next wait for the device blocks until `abort`.
- Unless TORCH_NCCL_ASYNC_ERROR_HANDLING is 0, a watchdog then aborts the communicator, and later the process, with the
  message of torch 2.15. In between, the program can read that data, and new operations raise.

SIMGPU_CONNECT_SECONDS makes connecting slow. SIMGPU_WATCHDOG_SECONDS is the time from a failure to the abort, and
SIMGPU_TEARDOWN_SECONDS the time from there to the end of the process.
"""

import atexit
import math
import os
import queue
import random
import resource
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as c10d
from torch.utils._pytree import tree_leaves, tree_map

import simgpu

_TIMEOUT_ERROR = "timeout - timeout watchdog detected operation timeout"
_REMOTE_ERROR = "error - nccl hit async error: remote process exited or there was a network error"
_SLEEP_SECONDS = 0.05
"""A wait for a peer sleeps for this long before it spins, because the ranks of a test share few cores."""
operation_hooks = []
"""Functions that are called while each operation is under way, so that a test can inject a fault there."""


def _make_arbitrary_data(like):
    """Return what a failed operation leaves: mostly small, finite values that no check for zero or NaN would notice."""
    generator = torch.Generator().manual_seed(int.from_bytes(os.urandom(4)))
    values = torch.rand(like.shape, generator=generator, device="cpu")
    if not like.is_floating_point():
        return (values * 4).long()
    return values * random.SystemRandom().choice([1.0] * 8 + [0.0, float("nan")])


class Work(c10d.Work):
    """One operation. gloo writes to the CPU tensors in `staged`, and `wait` copies them to `outputs`."""

    def __init__(self, backend, outputs, staged):
        super().__init__()
        self.backend = backend
        self.outputs = outputs
        self.staged = staged
        self.done = threading.Event()
        self.succeeded = False

    def wait(self, timeout=None):
        """Deliver the result, so that code which forgets to wait reads old values."""
        self.done.wait(0 if self.backend.aborted else _SLEEP_SECONDS)
        while not self.done.is_set() and not self.backend.aborted:
            if simgpu.holds_gil() and (pending := self.backend.pending) is not None:
                simgpu.spin_with_gil(pending.is_completed)
            simgpu.spin()
        staged = self.staged
        self.staged = []
        for output, value in zip(self.outputs, staged, strict=False):
            output.data.copy_(value if self.succeeded else _make_arbitrary_data(value), non_blocking=True)
        return True

    def get_future(self):
        self.wait()
        future = torch.futures.Future()
        future.set_result(self.outputs)
        return future


def _wrap_collective(name, tensor_arguments):
    """Return a method that passes CPU copies to gloo's method `name`. The first argument receives the result."""

    def method(self, *args):
        host = tree_map(self._stage, args[:tensor_arguments])
        options = args[-1]
        rest = (*args[tensor_arguments:-1], type(options)())  # C++ owns the options, and frees them on return.
        for field in ("reduceOp", "rootRank"):
            if hasattr(options, field):
                setattr(rest[-1], field, getattr(options, field))
        is_source = name == "broadcast" and options.rootRank == self.rank()
        staged = [] if is_source else tree_leaves(host[0])
        return self._submit([lambda gloo: getattr(gloo, name)(*host, *rest)], tree_leaves(args[0]), staged)

    return method


class StrictBackend(c10d.Backend):
    """One communicator. A thread takes the place of its CUDA stream."""

    supports_coalescing = True
    supports_splitting = True
    supports_shrinking = False
    supports_reconfigure = False
    supports_window = False
    _supports_time_estimate = False

    def __init__(self, store, rank, size, timeout, device, name=None):
        super().__init__(rank, size)
        self.device = device
        self._timeout = timeout
        self._has_failed = False
        self.aborted = False
        self.pending = None
        """The operation of gloo for which the thread waits. It completes without the GIL."""
        self._count = 0
        self._batch = None
        self._queue = queue.SimpleQueue()
        self._has_watchdog = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") != "0"
        # NCCL does not notice a peer that dies while it connects. A file can ask a later process for that too.
        if (folder := os.environ.get("SIMGPU_BLOCK_CONNECT")) and (request := Path(folder, f"block-{rank}")).exists():
            request.unlink()
            os.write(2, b"simgpu: connecting forever\n")
            threading.Event().wait()
        time.sleep(float(os.environ.get("SIMGPU_CONNECT_SECONDS", 0)) if size > 1 else 0)
        gloo = dist.ProcessGroup(store, rank, size)
        kind = dist.ProcessGroup.BackendType.GLOO
        gloo._register_backend(torch.device("cpu"), kind, c10d.ProcessGroupGloo(store, rank, size, timeout))
        gloo._set_default_backend(kind)
        if name is not None:  # The flight recorder does not see a backend in Python, and needs a hook to see gloo.
            gloo._set_group_name(name)
            gloo._set_group_desc("undefined")
            self._recorder = c10d.FlightRecorderHook.attach(gloo, list(range(size)))
        self._thread = threading.Thread(target=self._run, args=(gloo,), name="simgpu-stream", daemon=True)
        self._thread.start()
        _backends.append(self)

    options = property(lambda self: c10d.Backend.Options("nccl"))
    _allreduce = _wrap_collective("allreduce", 1)
    allreduce_coalesced = _wrap_collective("allreduce_coalesced", 1)
    broadcast = _wrap_collective("broadcast", 1)
    reduce = _wrap_collective("reduce", 1)
    gather = _wrap_collective("gather", 2)
    scatter = _wrap_collective("scatter", 2)
    allgather = _wrap_collective("allgather", 2)
    all_gather_single = _wrap_collective("all_gather_single", 2)
    all_gather_single_coalesced = _wrap_collective("all_gather_single_coalesced", 2)
    reduce_scatter = _wrap_collective("reduce_scatter", 2)
    reduce_scatter_single = _wrap_collective("reduce_scatter_single", 2)
    reduce_scatter_single_coalesced = _wrap_collective("reduce_scatter_single_coalesced", 2)
    alltoall = _wrap_collective("alltoall", 2)
    all_to_all_single = _wrap_collective("all_to_all_single", 2)

    def allreduce(self, tensors, options):
        if options.reduceOp != dist.ReduceOp.AVG or tensors[0].is_floating_point():
            return self._allreduce(tensors, options)
        work = self._allreduce(tensors, c10d.AllreduceOptions())  # NCCL averages integers, and gloo does not.
        work.wait()
        tensors[0].div_(self.size(), rounding_mode="trunc")
        return work

    def perform_nocolor_split(self, device):
        pass  # `new_group` calls this on the other ranks. The members connect by themselves.

    def split(self, store, ranks, options):
        store = dist.PrefixStore("simgpu", store)
        return StrictBackend(store, ranks.index(self.rank()), len(ranks), self._timeout, self.device)

    def send(self, tensors, peer, tag):
        host = [self._stage(tensors[0])]
        return self._submit([lambda gloo: gloo.send(host, peer, 0)], [], [], is_collective=False)

    def recv(self, tensors, peer, tag):
        host = [self._stage(tensors[0])]
        return self._submit([lambda gloo: gloo.recv(host, peer, 0)], tensors, host, is_collective=False)

    def barrier(self, options):
        work = self._submit([lambda gloo: gloo.allreduce([torch.zeros(1)])], [], [])
        work.wait()
        simgpu.synchronize()
        return work

    def start_coalescing(self):
        self._batch = [], [], []

    def end_coalescing(self):
        batch = self._batch
        self._batch = None
        return self._submit(*batch)

    def fail(self, reason):
        """Record an asynchronous error. A test can call this to stand for a broken link."""
        os.write(2, f"simgpu: a collective has failed: {reason}\n".encode())
        with _lock:
            self._has_failed = True
            if not self.aborted:
                delay = float(os.environ.get("SIMGPU_WATCHDOG_SECONDS", 0.1)) if self._has_watchdog else math.inf
                watchdog_at = time.monotonic() + delay
                simgpu.set_stuck(self, True, watchdog_at)
                if self._has_watchdog:
                    threading.Thread(target=self._tear_down, args=(reason, watchdog_at), daemon=True).start()

    def _tear_down(self, reason, begins_at):
        time.sleep(max(0, begins_at - time.monotonic()))
        if seconds := float(os.environ.get("SIMGPU_TEARDOWN_SECONDS", 0)):
            self.abort()
            time.sleep(seconds)
        error = _TIMEOUT_ERROR if "Timed out" in reason else _REMOTE_ERROR
        prefix = f"[E{time.strftime('%m%d %H:%M:%S')} ProcessGroupNCCL.cpp:1] [TC][rank={self.rank()}][name=0]"
        os.write(2, f"{prefix} Aborting process on rank {self.rank()} due to {error}\n".encode())
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.abort()

    def abort(self):
        with _lock:
            self.aborted = True
            simgpu.set_stuck(self, False)

    def shutdown(self):
        self._queue.put(None)
        self._thread.join(0 if self.aborted else 5)
        atexit.register(self._thread.join, 1)  # A thread that is inside torch when Python exits crashes the process.

    def get_error(self):
        return c10d.ErrorType.COMM_ERROR if self._has_failed else c10d.ErrorType.SUCCESS

    def getBackendName(self):
        return "nccl"

    def _get_sequence_number_for_group(self):
        return self._count

    def _set_sequence_number_for_group(self):
        pass

    def set_timeout(self, timeout):
        pass

    def _stage(self, tensor):
        if tensor.device != self.device:
            raise ValueError(f"Expected a tensor on {self.device}, but it is on {tensor.device}")
        if not torch.ops.aten.is_non_overlapping_and_dense(tensor):
            raise ValueError("Tensors must be contiguous")
        return torch.simgpu.read_in_kernel(tensor)

    def _submit(self, starts, outputs, staged, is_collective=True):
        if self.aborted:
            raise dist.DistBackendError("NCCL communicator was aborted after a previous error")
        if self._batch is not None:
            for collected, added in zip(self._batch, (starts, outputs, staged), strict=True):
                collected.extend(added)
            starts = []
            outputs = []
            staged = []
        self._count += is_collective  # As in torch 2.14, sends and receives do not advance the sequence number.
        self._queue.put((starts, work := Work(self, outputs, staged)))
        return work

    def _run(self, gloo):
        for starts, work in iter(self._queue.get, None):
            try:
                for pending in [start(gloo) for start in starts if not self._has_failed]:
                    for hook in operation_hooks:
                        hook()
                    self.pending = pending  # No call may follow before the wait, which alone completes a receive.
                    pending.wait()
                    self.pending = None
                work.succeeded = not self._has_failed
            except Exception as error:
                self.pending = None
                self.fail(str(error)[:200])
            work.done.set()


def _create_backend(options, _):
    group = options.process_group
    index = int(os.environ.get("LOCAL_RANK", options.group_rank)) % simgpu.device_count()
    group.bound_device_id = group.bound_device_id or torch.device(simgpu.NAME, index)
    rank, size = options.group_rank, options.group_size
    return StrictBackend(options.store, rank, size, options.timeout, group.bound_device_id, options.group_id)


# c10d keeps only the C++ half of a backend alive.
_backends = []
_lock = threading.Lock()
dist.Backend.register_backend(
    "nccl", _create_backend, extended_api=True, devices=[simgpu.NAME], _backend_type=dist.ProcessGroup.BackendType.NCCL
)
# As for CUDA. A subgroup asks for the bound device's backend.
dist.Backend.backend_capability["gloo"].append(simgpu.NAME)
