"""Shows the progress of long steps: a live status line on a terminal, and periodic lines in a log."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO

# A terminal is redrawn frequently. A log gets a line often enough that CI does not consider the job stuck.
TICK_SECONDS = 0.5
LOG_EVERY_SECONDS = 15.0
WIDTH = 110

# Steps may run in several threads. A terminal has one status line, which shows the step that started first.
_active: list[Step] = []


def format_elapsed(seconds: float) -> str:
    """Format a duration as `8.2 s` or `3 min 07 s`."""
    if seconds < 60:
        return f"{seconds:.1f} s"
    return f"{int(seconds // 60)} min {int(seconds % 60):02d} s"


def line(name: str, note: str, seconds: float) -> str:
    """Return a status line, truncated to `WIDTH` characters."""
    text = f"  … {name}  {format_elapsed(seconds)}" + (f"  {note}" if note else "")
    return text if len(text) <= WIDTH else text[: WIDTH - 1] + "…"


class Step:
    """A running step. Set `note` to show its current state."""

    def __init__(self, name: str, out: TextIO) -> None:
        self.name = name
        self.note = ""
        self.out = out
        self.started = time.monotonic()
        self._done = threading.Event()
        self._terminal = out.isatty()
        self._thread = threading.Thread(target=self._tick, daemon=True)

    @property
    def seconds(self) -> float:
        """The time since the step began."""
        return time.monotonic() - self.started

    def start(self) -> None:
        """Start displaying the step."""
        _active.append(self)
        if self._terminal:
            self._draw()
        self._thread.start()

    def finish(self, mark: str, note: str = "") -> None:
        """Stop updating and print the step's final line."""
        self._done.set()
        self._thread.join()
        _active.remove(self)
        clear = "\r\x1b[K" if self._terminal else ""
        tail = f"  {note}" if note else ""
        self.out.write(f"{clear}  {mark} {self.name}  {format_elapsed(self.seconds)}{tail}\n")
        self.out.flush()

    def _tick(self) -> None:
        while not self._done.wait(TICK_SECONDS if self._terminal else LOG_EVERY_SECONDS):
            self._draw()

    def _draw(self) -> None:
        if self._terminal and _active[0] is not self:
            return
        text = line(self.name, self.note, self.seconds)
        self.out.write(f"\r\x1b[K{text}" if self._terminal else f"{text}\n")
        self.out.flush()


@contextmanager
def step(name: str, out: TextIO | None = None) -> Iterator[Step]:
    """Display a step while the block runs, then its result and duration."""
    current = Step(name, out or sys.stdout)
    current.start()
    try:
        yield current
    except BaseException:
        current.finish("✗")
        raise
    current.finish("✓", current.note)


def print_line(text: str) -> None:
    """Print a line and flush it."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()
