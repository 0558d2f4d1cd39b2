"""Keeps the results of aborted GPU collectives from being used.

A GPU collective returns before it has run. If it is aborted, nothing raises and its output is undefined. It is
*confirmed* once the host has waited for the device and has found the group intact. Three rules cover the time before:

- Outside a training step, a collective that Python code has waited for is confirmed at once, as on a CPU.
- Inside a step, one wait before the update confirms all of them. If the group is aborted until then, converting any
  tensor to a Python value raises, and the rollback discards what the step has computed on the device.
- DDP broadcasts into tensors that the rollback takes for constants, so those are copied until they are confirmed.

Errors are raised only by calls that a CUDA error could fail too. An asynchronous exception could instead land in the
`__exit__` of `no_grad` or `autocast`, and leave a survivor in the wrong mode.
"""

from __future__ import annotations

import functools
import itertools
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.serialization.host_copy import wait_for_stream
from disttrain_runtime.torch_compat.c10d import ProcessGroupGloo
from disttrain_runtime.torch_compat.compiler import skip_compilation
from disttrain_runtime.torch_compat.groups import (
    BROADCAST_COALESCED,
    COLLECTIVE_PREFIXES,
    COLLECTIVES_WITHOUT_TENSORS,
    get_sequence_number,
    list_cuda_backends,
    list_process_groups,
)
from disttrain_runtime.torch_compat.tensors import flatten_dense_tensors, take_tensors, unflatten_dense_tensors

PEER_LOST = "a peer has closed its connection during a collective on the GPU"
_READS = ("item", "tolist", "__bool__", "__float__", "__int__", "__index__")
"""Printing uses these too. `to` and `cpu` stay unchanged, because tensor subclasses compare them by identity."""
_MAX_COPIED_BYTES = 256 * 1024 * 1024
"""Larger broadcasts are waited for, so that their copies do not add to the peak memory of a step."""
Function = Callable[..., Any]


class _CheckedRead:
    """Replaces a method of `Tensor` that takes no arguments, and passes its result through `check`.

    Unlike a wrapper function, it leaves no frame on the stack during the read, so torch's warnings and profilers still
    name the caller. Tensor subclasses and the compiler still see the original method.
    """

    def __init__(self, read: Any, check: Function) -> None:
        self._read = read
        self._check = check

    def __get__(self, tensor: Tensor | None, owner: type | None = None) -> Any:
        if tensor is None or torch.compiler.is_compiling():
            return self._read.__get__(tensor, owner)
        return map(self._check, map(self._read, itertools.repeat(tensor))).__next__


class ResultGuard:
    """Knows whether this process has unconfirmed GPU collectives. `RESULTS` is the only instance.

    Attributes:
        abort_reason: Why the GPU collectives of the current group are aborted. It is set before the abort starts.
        is_active: Whether the process is inside `protect`.
    """

    def __init__(self) -> None:
        self.abort_reason = ""
        self.is_active = False
        self._is_in_step: Callable[[], bool] = lambda: False
        self._has_lost_peer: Callable[[], bool] = lambda: False
        self._is_deferring = False
        self._is_pending = False
        self._confirmed_count: int | None = 0
        self._works: WeakKeyDictionary[dist.Work, torch.device] = WeakKeyDictionary()
        self._copies: list[tuple[list[Tensor], Tensor]] = []

    @contextmanager
    def protect(self, is_in_step: Callable[[], bool], has_lost_peer: Callable[[], bool]) -> Iterator[None]:
        """Apply the rules to the main thread inside the block. All ranks must do so."""
        for function in (_CheckedRead.__get__, ResultGuard._check_value):
            skip_compilation(function)
        self._is_in_step = is_in_step
        self._has_lost_peer = has_lost_peer
        wrappers: list[tuple[Any, str, Callable[[Function], Any]]] = [
            (dist, BROADCAST_COALESCED, self._wrap_broadcast),
            (dist.Work, "wait", self._wrap_wait),
            *(
                (dist.ProcessGroup, n, self._wrap_start)
                for n in vars(dist.ProcessGroup)
                if n.startswith(COLLECTIVE_PREFIXES)
            ),
            *((Tensor, name, lambda read: _CheckedRead(read, self._check_value)) for name in _READS),
            (Tensor, "numpy", self._wrap_numpy),
        ]
        with ExitStack() as patches:
            for owner, name, wrap in wrappers:
                if name in vars(owner):
                    patches.callback(setattr, owner, name, vars(owner)[name])
                else:
                    patches.callback(delattr, owner, name)
                original = getattr(owner, name)
                setattr(owner, name, functools.wraps(original)(wrap(original)))
            patches.callback(setattr, self, "is_active", False)
            self.is_active = True
            yield

    @contextmanager
    def defer(self) -> Iterator[None]:
        """Treat the block like a step, for a collective whose result is only converted to a Python value."""
        self._is_deferring = True
        try:
            yield
        finally:
            self._is_deferring = False

    def has_unconfirmed(self) -> bool:
        """Return whether a collective may have started since the last `confirm`. Any thread may call this."""
        if not self.is_active:
            return False
        return self._is_pending or self._confirmed_count is None or _count_collectives() != self._confirmed_count

    def confirm(self, device: torch.device) -> None:
        """Wait for the current stream of a GPU, and raise `PeerGoneError` unless its collectives have succeeded."""
        wait_for_stream(torch.cuda.current_stream(device))  # Other streams may still communicate.
        # The kernels of a peer that has aborted can complete those of this rank with undefined data.
        if self.abort_reason or (self.has_unconfirmed() and self._has_lost_peer()):
            raise PeerGoneError(self.abort_reason or PEER_LOST)
        if self.has_unconfirmed() and (error := find_backend_error()):
            raise PeerGoneError(error)  # torch aborts by itself if TORCH_NCCL_ASYNC_ERROR_HANDLING is 1 or 2.
        self._is_pending = False
        self._confirmed_count = _count_collectives()
        self._copies.clear()

    def undo_broadcasts(self) -> None:
        """Restore the targets of DDP's unconfirmed broadcasts. Call this when the abort has completed."""
        while self._copies:
            tensors, copy = self._copies.pop()
            for tensor, saved in zip(tensors, unflatten_dense_tensors(copy, tensors), strict=True):  # type: ignore[no-untyped-call]
                with torch.inference_mode(tensor.is_inference()):
                    tensor.data.copy_(saved)

    def reset(self) -> None:
        """Forget the group that was left, so that the state can be read again."""
        self.abort_reason = ""
        self._is_pending = False
        self._confirmed_count = 0

    def _check_value(self, value: Any) -> Any:
        if self.abort_reason and _is_main_thread():
            is_unwinding = isinstance(sys.exc_info()[1], PeerGoneError)  # Cleanup code must be able to finish.
            is_known = self._is_pending or self._confirmed_count is not None  # A guess could interrupt an update.
            if not is_unwinding and is_known and self.has_unconfirmed():
                raise PeerGoneError(self.abort_reason)
        return value

    def _finish_collective(self, device: torch.device, *, must_confirm: bool = False) -> None:
        self._is_pending = True
        can_defer = (self._is_deferring or self._is_in_step()) and not must_confirm
        if self.abort_reason:
            raise PeerGoneError(self.abort_reason)
        if not can_defer and not torch.cuda.is_current_stream_capturing():
            self.confirm(device)

    def _wrap_numpy(self, read: Function) -> Function:
        return _exclude_from_compilation(lambda *args, **kwargs: self._check_value(read(*args, **kwargs)))

    def _wrap_start(self, start: Function) -> Function:
        has_tensors = start.__name__ not in COLLECTIVES_WITHOUT_TENSORS

        def start_and_record(*args: Any, **kwargs: Any) -> Any:
            device = _find_gpu([*args, *kwargs.values()]) if has_tensors else _get_current_gpu()
            if device is None or not _is_main_thread():
                return start(*args, **kwargs)
            if self.abort_reason:
                raise PeerGoneError(self.abort_reason)
            self._is_pending = True
            work = start(*args, **kwargs)
            if work is None:  # NCCL has put a synchronous collective on the current stream.
                self._finish_collective(device)
            else:
                self._works[work] = device
            return work

        return _exclude_from_compilation(start_and_record)

    def _wrap_wait(self, wait: Function) -> Function:
        def wait_and_check(work: dist.Work, *args: Any, **kwargs: Any) -> Any:
            result = wait(work, *args, **kwargs)
            if (device := self._works.pop(work, None)) is not None and _is_main_thread():
                self._finish_collective(device)
            return result

        return _exclude_from_compilation(wait_and_check)

    def _wrap_broadcast(self, broadcast: Function) -> Function:
        def copy_and_broadcast(process_group: Any, tensors: list[Tensor], buffer_size: int, src: int = 0) -> None:
            if (device := _find_gpu(tensors)) is None:
                broadcast(process_group, tensors, buffer_size, src)
                return
            for chunk in take_tensors(tensors, _MAX_COPIED_BYTES):  # type: ignore[no-untyped-call]
                if process_group.rank() != src:
                    with torch.no_grad():
                        flat = flatten_dense_tensors(chunk)  # type: ignore[no-untyped-call]
                        self._copies.append((chunk, flat.clone() if len(chunk) == 1 else flat))
                broadcast(process_group, chunk, buffer_size, src)
                copied_bytes = sum(copy.nbytes for _, copy in self._copies)
                self._finish_collective(device, must_confirm=copied_bytes > _MAX_COPIED_BYTES)

        return _exclude_from_compilation(copy_and_broadcast)


RESULTS = ResultGuard()


def find_backend_error() -> str:
    """Return the error that NCCL has recorded for any group, or an empty string. Any thread may call this."""
    for backend in _list_gpu_backends():
        with suppress(AttributeError, RuntimeError):  # The backend does not record errors.
            if (name := backend.get_error().name) != "SUCCESS":
                return f"NCCL has reported {name} for a collective. Set NCCL_DEBUG to WARN to log the cause"
    return ""


def _list_gpu_backends() -> list[Any]:
    backends = []
    for group in list_process_groups():
        backends += list_cuda_backends(group)
    return [backend for backend in backends if not isinstance(backend, ProcessGroupGloo)]


def _count_collectives() -> int | None:
    """Return the number of GPU collectives, which includes those of C++ code, or None if a backend does not count."""
    try:
        return sum(get_sequence_number(backend) for backend in _list_gpu_backends())
    except (AttributeError, RuntimeError):
        return None


def _find_gpu(value: Any) -> torch.device | None:
    if isinstance(value, Tensor):
        return value.device if value.is_cuda else None
    return next(filter(None, map(_find_gpu, value)), None) if isinstance(value, list | tuple) else None


def _get_current_gpu() -> torch.device | None:
    has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    return torch.device("cuda", torch.cuda.current_device()) if has_gpu else None


def _exclude_from_compilation(function: Function) -> Function:
    excluded: Function = torch.compiler.disable(function)  # type: ignore[no-untyped-call]
    return excluded


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
