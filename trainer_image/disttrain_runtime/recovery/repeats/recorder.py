"""`OutcomeRecorder`: the inputs and the outcome of each step, which arrive when the device has computed them."""

from __future__ import annotations

import ctypes
import functools
import os
import random
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import torch
import xxhash
from torch import Tensor
from torch.optim import Optimizer

from disttrain_contract.losses import Precision, StepInputs, StepOutcome
from disttrain_runtime.recovery.data.digests import BatchDigests, batch_listeners
from disttrain_runtime.recovery.repeats.sample import NO_SAMPLE, PendingSample, take_sample
from disttrain_runtime.recovery.state.dtensors import get_local_tensor
from disttrain_runtime.recovery.state.rank_state import to_bytes
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.system.cpus import read_processor_features
from disttrain_runtime.torch_compat.autograd import (
    add_backward_listener,
    has_reduced_precision,
    is_backward_running,
    is_capturing_graph,
)
from disttrain_runtime.torch_compat.updates import AfterUpdate, BeforeUpdate, add_update_listener

MAX_LOSSES = 40
"""Of a step with more backward passes, the earlier losses are added up."""
MAX_RATES = 16
_MAX_BATCHES = 64
"""Bounds the memory while an evaluation runs between two steps."""
_TWISTER_BYTES = 625 * 4
"""The words and the position of NumPy's Mersenne Twister."""
_INSPECTED_STEPS = 2
"""In how many steps of a process the graph of each loss is searched for types with reduced precision."""


@dataclass(frozen=True, slots=True)
class _UnreadStep:
    step: int
    losses: Sequence[float | Tensor]
    rates: Sequence[float | Tensor]
    precision: Precision
    copy: HostCopy
    num_later_losses: int
    gradients: PendingSample
    weights: PendingSample
    random_states: tuple[int, int]
    batches: Sequence[BatchDigests]

    @property
    def is_complete(self) -> bool:
        copies = self.copy, self.gradients.copy, self.weights.copy
        return all(each.is_complete for each in copies) and all(each.is_complete for each in self.batches)

    def read(self) -> StepOutcome:
        copies = iter(self.copy.read())
        losses, rates = (
            [float(next(copies) if isinstance(value, Tensor) else value) for value in values]
            for values in (self.losses, self.rates)
        )
        if len(losses) > MAX_LOSSES:
            losses[: 1 - MAX_LOSSES] = [sum(losses[: 1 - MAX_LOSSES])]
        num_later = min(self.num_later_losses, MAX_LOSSES)
        samples = self.gradients.read(), self.weights.read()
        digests = [each for batch in self.batches if (each := batch.read())]
        batches = xxhash.xxh32_intdigest(repr(digests).encode())
        inputs = StepInputs(_digest_device(), *self.random_states, batches, len(digests))
        return StepOutcome(self.step, tuple(losses), tuple(rates), self.precision, num_later, *samples, inputs)


class OutcomeRecorder:
    """Records the backward passes and the updates of the thread that has created it.

    Attributes:
        sampled_steps: In how many further steps the gradients and the weights are sampled.
    """

    def __init__(self, sampled_steps: int = 0) -> None:
        self._thread = (os.getpid(), threading.get_ident())
        self._losses: list[float | Tensor] = []
        self._batches: list[BatchDigests] = []
        self._random_state = 0
        self._unread: deque[_UnreadStep] = deque()
        self._num_steps = 0
        self._is_reduced = False
        self._num_first_losses: int | None = None
        """How many losses preceded this step's first update, once that update has begun."""
        self._gradients: PendingSample | None = None
        """The gradients of that update, once it has ended."""
        self.sampled_steps = sampled_steps

    @contextmanager
    def attach(self) -> Iterator[None]:
        """Record the batches, the backward passes and the updates inside the block."""
        batch_listeners.append(self._add_batch)
        removers = (
            functools.partial(batch_listeners.remove, self._add_batch),
            add_backward_listener(self.add_losses),
            add_update_listener(BeforeUpdate.REPEATS, self.begin_update),
            add_update_listener(AfterUpdate.REPEATS, self.end_update),
        )
        try:
            yield
        finally:
            for remove in removers:
                remove()

    @property
    def has_updated(self) -> bool:
        """Whether an update of this step has ended."""
        return self._gradients is not None

    def _is_own_thread(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def _add_batch(self, digests: BatchDigests) -> None:
        if self._is_own_thread() and len(self._batches) < _MAX_BATCHES:
            self._batches.append(digests)

    def add_losses(self, tensors: object) -> None:
        """Record the scalars among the tensors from which a backward pass starts."""
        if not self._is_own_thread() or is_backward_running() or is_capturing_graph():
            return
        for tensor in tensors if isinstance(tensors, list | tuple) else [tensors]:
            with suppress(Exception):  # A tensor may have no values, as when it is only traced.
                if isinstance(tensor, Tensor) and tensor.numel() == 1 and not tensor.is_meta:
                    self._losses.append(_keep_value(tensor))
                    self._is_reduced = self._is_reduced or self._has_reduced_precision(tensor)

    def _has_reduced_precision(self, loss: Tensor) -> bool:
        # Convolutions on a GPU use TF32 by default, which no type shows.
        return not loss.is_cpu or (self._num_steps < _INSPECTED_STEPS and has_reduced_precision(loss))

    def begin_update(self, _: Optimizer) -> None:
        """Note that an optimizer begins its step."""
        if self._num_first_losses is None and self._is_own_thread():
            self._num_first_losses = len(self._losses)

    def end_update(self, optimizer: Optimizer) -> None:
        """Sample the gradients, if this was the first update of the step."""
        if not self.has_updated and self._num_first_losses is not None and self._is_own_thread():
            # The first call of a closure precedes the update too.
            self._num_first_losses = min(self._num_first_losses + 1, len(self._losses))
            self._gradients = self.sample(lambda: (p.grad for group in optimizer.param_groups for p in group["params"]))

    def sample(self, list_tensors: Callable[[], Iterable[Tensor | None]]) -> PendingSample:
        """Return a sample of some tensors, which is empty unless this step is sampled."""
        if self.sampled_steps and not is_capturing_graph():
            with suppress(Exception):  # A subclass of Tensor may not support an operation.
                return take_sample(list_tensors())
        return NO_SAMPLE

    def begin_step(self) -> None:
        """Call `discard_step`, and note the random state from which the next step starts."""
        self.discard_step()
        self._random_state = _digest_generators()

    def discard_step(self) -> None:
        """Forget the backward passes and the updates since the last step, which are not part of the next one."""
        self._losses, self._batches, self._random_state = [], [], 0
        self._num_first_losses = self._gradients = None

    def end_step(
        self, step: int, rates: Sequence[float | Tensor], list_weights: Callable[[], Iterable[Tensor]] = tuple
    ) -> None:
        """Assign the new losses, these learning rates and the present weights to a step."""
        losses, gradients = self._losses, self._gradients or NO_SAMPLE
        num_later = len(losses) - (self._num_first_losses or len(losses))
        batches, random_states = self._batches, (self._random_state, _digest_generators())
        self.discard_step()
        if is_capturing_graph():
            return
        self._num_steps += 1
        kept = [_keep_value(rate) if isinstance(rate, Tensor) else rate for rate in rates[:MAX_RATES]]
        copy = HostCopy([value for value in (*losses, *kept) if isinstance(value, Tensor)])
        weights = self.sample(list_weights)
        self.sampled_steps = max(self.sampled_steps - 1, 0)
        precision = self._find_precision()
        self._unread.append(
            _UnreadStep(step, losses, kept, precision, copy, num_later, gradients, weights, random_states, batches)
        )

    def _find_precision(self) -> Precision:
        if torch.are_deterministic_algorithms_enabled() and not torch.is_deterministic_algorithms_warn_only_enabled():
            return Precision.DETERMINISTIC
        return Precision.REDUCED if self._is_reduced else Precision.FULL

    def pop_outcomes(self, *, waits: bool = False) -> Iterator[StepOutcome]:
        """Yield the new steps in order, as far as they have arrived unless `waits` is set."""
        while self._unread and (waits or self._unread[0].is_complete):
            yield self._unread.popleft().read()


def _digest_generators() -> int:
    """Return a checksum of the global generators, in a tenth of the time of `capture_rng`."""
    if is_capturing_graph():
        return 0
    digest = xxhash.xxh32(to_bytes(torch.get_rng_state()), seed=hash(random.getstate()[1]) % 2**32)
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        digest.update(to_bytes(torch.cuda.get_rng_state()))  # It is in host memory, so this does not wait.
    numpy: Any = sys.modules.get("numpy.random")
    if hasattr(numpy, "get_bit_generator") and type(bits := numpy.get_bit_generator()) is numpy.MT19937:
        digest.update(ctypes.string_at(bits.ctypes.state_address, _TWISTER_BYTES))
    return digest.intdigest()


@functools.cache
def _digest_device() -> int:
    """Return a checksum of what selects the kernels, and so decides how they round."""
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        kind = torch.cuda.get_device_name()
    else:
        kind = f"{read_processor_features()} {torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()}"
    return xxhash.xxh32_intdigest(f"{kind} {torch.__version__}".encode())


def _keep_value(tensor: Tensor) -> float | Tensor:
    """Return the first element as it is now. The program may change the tensor in place, as in an all-reduce."""
    value = get_local_tensor(tensor.detach())
    value = value.flatten()[0] if value.ndim else value
    return float(value) if value.is_cpu else value.clone()
