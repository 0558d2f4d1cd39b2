"""`torch.simgpu`: the part of `torch.cuda` that torch, disttrain and the frameworks call.

A wait for the device spins, as CUDA's does. With SIMGPU_HOLD_GIL=1 it also holds the GIL, as the launch of a compiled
kernel does when the queue is full. Neither other Python threads nor Python's signal handlers run until it ends.
"""

import collections
import contextlib
import ctypes
import math
import os
import sys
import time
import types

import torch

NAME = "simgpu"
_SPIN_SECONDS = 0.002
_stuck = {}
"""The communicators with a collective that will never end, each with the time at which its watchdog acts.

Waits for the device block until they are aborted.
"""
host_waits = collections.Counter()
"""How often each line outside torch has made the host wait for the device."""
_initialized_pid = None
_deferred = []
_contexts = set()
"""The devices that were selected. As with CUDA 12, that creates a context, and the start of CUDA does not."""
late_kernels = []
"""Functions that stand for kernels on a stream of the script. They run only when the host waits for a whole device."""
_dropout_generators = {}


def _passes_calls_on(module):
    # The step timer wraps the collectives of the program, whose waits belong to the line that has called them.
    return module.partition(".")[0] in ("torch", NAME) or module == "disttrain_runtime.torch_compat.waits"


@ctypes.CFUNCTYPE(None)
def _wait_for_device():
    """Count one wait, and block as CUDA would behind a failed collective. device.cpp calls this."""
    frame = sys._getframe()
    while frame and _passes_calls_on(frame.f_globals.get("__name__", "")):
        frame = frame.f_back
    if frame:
        host_waits[f"{frame.f_globals.get('__name__')}:{frame.f_lineno}"] += 1
    while _stuck:
        if holds_gil():  # The simulated watchdog is a Python thread, so it gets the GIL when its time has come.
            _library_with_gil.simgpu_spin(min(_stuck.values(), default=0) - time.monotonic())
        spin()


def holds_gil():
    return os.environ.get("SIMGPU_HOLD_GIL") == "1"


def spin():
    """Use the CPU for a moment, without the GIL."""
    _library.simgpu_spin(_SPIN_SECONDS)


def spin_with_gil(is_done):
    """Hold the GIL until a native function returns True. The loop has no bytecode, between which Python switches."""
    collections.deque(map(_library_with_gil.simgpu_spin, iter(is_done, True)), maxlen=0)  # False means 0 seconds.


def set_stuck(communicator, is_stuck, watchdog_at=math.inf):
    """Block or release the waits for the device. `watchdog_at` is a reading of `time.monotonic`."""
    if is_stuck:
        _stuck.setdefault(communicator, watchdog_at)
    else:
        _stuck.pop(communicator, None)
    _library.simgpu_set_blocked(bool(_stuck))


def read_in_kernel(tensor):
    """Return a contiguous CPU copy of a tensor, without counting as a wait of the host."""
    copied = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor.detach(), non_blocking=True)
    _library.simgpu_deliver(ctypes.c_void_p(copied.data_ptr()))
    return copied


def device_count():
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1")
    return len(visible.replace(",", " ").split())


def _lazy_init():
    global _initialized_pid
    if _is_in_bad_fork():
        raise RuntimeError("Cannot re-initialize the device in a forked subprocess")
    _initialized_pid = os.getpid()
    while _deferred:
        _deferred.pop(0)()


def _lazy_call(function):
    if is_initialized():
        function()
    else:
        _deferred.append(function)


def _resolve_index(where):
    index = where if where is None or isinstance(where, int) else torch.device(where).index
    return current_device() if index is None else index


def _constant(value):
    return lambda *args, **kwargs: value


def _is_in_bad_fork():
    return _initialized_pid not in (None, os.getpid())


def _is_bf16_supported(*args, **kwargs):
    _lazy_init()  # CUDA reads the properties of the device.
    return True


def is_initialized():
    return _initialized_pid == os.getpid()


def is_available():
    return device_count() > 0


def current_device():
    return torch.accelerator.current_device_index()


def set_device(where):
    _contexts.add(_resolve_index(where))
    torch.accelerator.set_device_index(_resolve_index(where))


def current_stream(device=None):
    return torch.accelerator.current_stream(_resolve_index(device))


def synchronize(device=None):
    current_stream(device).synchronize()
    while late_kernels:
        late_kernels.pop(0)()


def _get_generator(device=None):
    return torch.ops.simgpu.default_generator(_resolve_index(None if device == NAME else device))


def manual_seed(seed):
    _get_generator().manual_seed(seed)


def manual_seed_all(seed):
    for index in range(device_count()):
        _get_generator(index).manual_seed(seed)


def get_rng_state(device=None):
    return _get_generator(device).get_state()


def set_rng_state(state, device=None):
    _get_generator(device).set_state(state)


def get_rng_state_all():
    return list(map(get_rng_state, range(device_count())))


def set_rng_state_all(states):
    for index, state in enumerate(states):
        set_rng_state(state, index)


def apply_cudnn_dropout(values, probability):
    """Drop values as between the layers of cuDNN's RNNs, with a hidden generator that each `set_rng_state` reseeds."""
    index = values.device.index
    if torch.ops.simgpu.was_generator_set(index) or index not in _dropout_generators:
        seed = torch.randint(2**31, (), device=values.device).item()
        _dropout_generators[index] = torch.Generator().manual_seed(seed)
    is_kept = torch.rand(values.shape, generator=_dropout_generators[index]) >= probability
    return values * is_kept.to(values) / (1 - probability)


def count_transferred_bytes():
    """Return the bytes that were copied to or from registered memory, and those that the CPU had to copy as well."""
    return tuple(torch.ops.simgpu.count_transferred_bytes())


def _register_memory(address, size, flags=0):
    if size and os.environ.get("SIMGPU_NO_PINNING"):
        return 2  # cudaErrorMemoryAllocation
    _contexts.add(current_device())
    return _library.simgpu_register(ctypes.c_size_t(address), ctypes.c_size_t(size))


def cudart():
    return types.SimpleNamespace(
        cudaHostRegister=_register_memory, cudaHostUnregister=lambda address: _register_memory(address, 0)
    )


def __getattr__(name):
    """Lend CUDA's classes to annotations."""
    if isinstance(vars(torch.cuda).get(name), type):
        return getattr(torch.cuda, name)
    raise AttributeError(f"the simulator has no torch.cuda.{name}")


class device(torch.accelerator.device_index):
    def __init__(self, where):
        super().__init__(_resolve_index(where))


class Stream(torch.Stream):
    """A Python class like CUDA's, whose methods can be replaced."""


class Event(torch.Event):
    """Has the time of the host, because kernels run at once."""

    def record(self, stream=None):
        self.recorded_at = time.monotonic()
        super().record(stream or current_stream())

    def elapsed_time(self, end):
        if not (self.query() and end.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return (end.recorded_at - self.recorded_at) * 1000


init = _lazy_init
default_stream = current_stream
random = sys.modules[__name__]
OutOfMemoryError = torch.OutOfMemoryError
stream = _constant(contextlib.nullcontext())
empty_cache = _constant(None)
check_error = _constant(None)
set_stream = _constant(None)
reset_peak_memory_stats = _constant(None)
memory_allocated = _constant(0)
max_memory_allocated = _constant(0)
mem_get_info = _constant((2**36, 2**36))
memory_reserved = _constant(0)
is_current_stream_capturing = _constant(False)
is_bf16_supported = _is_bf16_supported
get_device_name = _constant(NAME)
get_device_capability = _constant((7, 0))
get_amp_supported_dtype = _constant([torch.float16, torch.bfloat16])

torch._C._cuda_hasPrimaryContext = lambda index: index in _contexts or bool(_library.simgpu_has_memory(index))
torch.utils.rename_privateuse1_backend(NAME)
_library = ctypes.CDLL(os.environ["SIMGPU_HOME"] + "/device.so")
_library_with_gil = ctypes.PyDLL(_library._name)
_library.simgpu_spin.argtypes = _library_with_gil.simgpu_spin.argtypes = [ctypes.c_double]
_library.simgpu_start(device_count(), _wait_for_device)
torch._register_device_module(NAME, sys.modules[__name__])
torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
default_generators = tuple(map(_get_generator, range(device_count())))
_aten = torch.library.Library("aten", "IMPL")  # Without this, `Module.to` replaces parameters and unties weights.
_aten.impl("_has_compatible_shallow_copy_type", lambda a, b: not (a.is_meta or b.is_meta), "PrivateUse1")
_from_dlpack = torch.utils.dlpack.from_dlpack  # It refuses a renamed device. A copy stands in for the alias.
torch.utils.dlpack.from_dlpack = lambda x, **kw: x.clone() if getattr(x, "is_simgpu", False) else _from_dlpack(x, **kw)

from simgpu import nccl  # noqa: E402, F401 - registers the backend
