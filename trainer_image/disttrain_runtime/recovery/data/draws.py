"""`DrawLog` lets a pass skip to a batch of a sampler that splits random batches, as Opacus's `BatchMemoryManager` does.

Such a sampler draws a batch from torch's global generator and yields it in parts. The training steps use that generator
too, so the batches that are drawn while skipping have other sizes and other numbers of parts. A position is therefore
found by counting draws instead of parts, and the last draws are repeated with the generator's state from that time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from torch import get_rng_state, set_rng_state

from disttrain_runtime.recovery.state.rank_state import from_bytes, to_bytes

_MAX_DRAWS = 1024
"""Bounds the memory of a pass whose batches the recorder does not see."""


class Draw(NamedTuple):
    """A call in which the sampler has used the global generator.

    Attributes:
        number: How many draws of the pass came before it.
        batch: The index of the batch that the call returned.
        rng: The state of the generator before the call.
    """

    number: int
    batch: int
    rng: bytes


class DrawLog:
    """The recent draws of one pass. `PassTracker` sends each call of the sampler through it."""

    def __init__(self, draws: Iterable[Draw] = ()) -> None:
        self._draws = deque(draws, maxlen=_MAX_DRAWS)
        self._repeats: dict[int, Draw] = {}
        self._next_number = self._next_batch = 0
        self._first_number = 0
        """The number of the first draw whose batch index is known."""

    def take_indices(self, sample: Callable[[], Any]) -> Any:
        """Return the sampler's next indices."""
        live = to_bytes(get_rng_state())
        draw = self._repeats.get(self._next_number, Draw(self._next_number, self._next_batch, live))
        try:
            if draw.rng != live:
                set_rng_state(from_bytes(draw.rng))
            indices = sample()
            has_drawn = to_bytes(get_rng_state()) != draw.rng
        finally:
            if draw.rng != live:  # A step must never get random numbers that an earlier one has used.
                set_rng_state(from_bytes(live))
        if has_drawn:
            self._next_number, self._next_batch = draw.number + 1, draw.batch
            if draw.number >= self._first_number:
                self._draws.append(draw)
        self._next_batch += 1
        return indices

    def list_draws(self, batch: int) -> list[Draw]:
        """Return the last draw before the batch with this index, and all later ones."""
        earlier = [draw for draw in self._draws if draw.batch < batch]
        return earlier[-1:] + [draw for draw in self._draws if draw.batch >= batch]

    def drop_before(self, batch: int) -> None:
        """Forget the draws that are not needed to reach the batch with this index."""
        self._draws = deque(self.list_draws(batch), maxlen=_MAX_DRAWS)

    def repeat(self, draws: list[Draw]) -> None:
        """Let a pass that has not begun repeat the result of another log's `list_draws`."""
        self._repeats = {draw.number: draw for draw in draws}
        self._first_number = min(self._repeats, default=0)

    def is_before(self, batch: int) -> bool:
        """Return whether the sampler has yet to be advanced to the batch with this index."""
        return self._next_batch < batch or (self._first_number > 0 and self._next_number <= self._first_number)
