"""Turns calls of `Optimizer.step` into training steps. Pure.

One training step can call several optimizers: the two of a GAN, a wrapper and the optimizer inside it, or one for each
parameter. A new training step therefore begins when an optimizer is called for the second time.
"""

from __future__ import annotations

from collections.abc import Iterable


class PartialUpdates:
    """Recognizes an optimizer that is called once for each part of its parameters, as under DeepSpeed's ZeRO."""

    def __init__(self) -> None:
        self._parts: set[int] = set()
        """The parts of the current update, by the ID of their first parameter."""

    def continues_update(self, part: int, with_state: Iterable[int]) -> bool:
        """Record a call, and return whether it belongs to the same update as the previous one.

        Args:
            part: The ID of the first parameter that the optimizer has in this call.
            with_state: The IDs of the parameters for which it has state. One that was replaced is not among them.
        """
        is_continued = bool(self._parts) and part not in self._parts and self._parts.issubset(with_state)
        if not is_continued:
            self._parts.clear()
        self._parts.add(part)
        return is_continued


class StepCounter:
    """Decides which optimizer calls begin a training step. Optimizers are numbered from 0 in order of first use."""

    def __init__(self) -> None:
        self._called: set[int] = set()
        """The optimizers that have been called in the current step."""
        self._newcomers: set[int] = set()
        """The optimizers that were first called in it, if it was begun by one of them."""
        self._known = 0
        self._has_repeated = False

    def begins_step(self, optimizer: int) -> bool:
        """Record a call, and return whether it is the first one of a training step."""
        if optimizer >= self._known:
            return self._add_optimizer(optimizer)
        if optimizer not in self._called:
            self._called.add(optimizer)
            return False
        # If an earlier optimizer is still in use, the newcomer has joined it and was not the start of a second phase.
        # The step that was counted for the newcomer is then this one.
        is_counted = bool(self._newcomers) and optimizer not in self._newcomers
        self._called = {optimizer}
        self._newcomers = set()
        self._has_repeated = True
        return not is_counted

    def forget(self, optimizer: int) -> None:
        """Remove an optimizer that no longer exists."""
        self._called.discard(optimizer)
        self._newcomers.discard(optimizer)

    def _add_optimizer(self, optimizer: int) -> bool:
        begins = not self._called or (self._has_repeated and not self._newcomers)
        self._known = optimizer + 1
        self._called.add(optimizer)
        if begins or self._newcomers:
            self._newcomers.add(optimizer)
        if not self._has_repeated:  # All optimizers are new in the first step.
            self._newcomers.clear()
        return begins
