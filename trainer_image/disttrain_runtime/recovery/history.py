"""`StepHistory`: the batches and the learning rates of recent steps, with which repeated steps are compared."""

from __future__ import annotations

from collections.abc import Callable, Mapping

_MAX_STEPS = 256


class StepHistory:
    """What one rank has seen in each step, by a name such as "the learning rate"."""

    def __init__(self, earlier: Mapping[int, Mapping[str, str]]) -> None:
        """Start with the `export` of an earlier process of this rank."""
        self._steps = {step: dict(values) for step, values in earlier.items()}
        self._unread: list[tuple[int, str, Callable[[], object]]] = []

    def add(self, step: int, name: str, read: Callable[[], object]) -> None:
        """Record a value, which is read in `compare`, when the device has computed it."""
        if not any((step, name) == known[:2] for known in self._unread):
            self._unread.append((step, name, read))

    def compare(self) -> list[str]:
        """Read the new values, and name those that differ from an earlier attempt. That attempt is then forgotten."""
        differing = []
        for step, name, read in self._unread:
            values = self._steps.setdefault(step, {})
            value = str(read())
            if values.get(name, value) != value:
                differing.append(f"{name} in step {step}")
                self._forget_after(step)
            values[name] = value
            self._steps.pop(step - _MAX_STEPS, None)
        self._unread.clear()
        return differing

    def _forget_after(self, step: int) -> None:
        for later in [later for later in self._steps if later > step]:
            del self._steps[later]

    def export(self) -> dict[int, dict[str, str]]:
        """Return all values by step."""
        self.compare()
        return self._steps
