"""Readings of the monotonic clock follow a move to another node, and other numbers do not."""

from __future__ import annotations

import json
import time

import pytest
import torch

from disttrain_runtime.recovery.tracking.clocks import ClockChange
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.tracker import StateTracker

pytestmark = pytest.mark.torch


class Saver:
    def save(self, loss):
        now = time.monotonic()
        self.last, self.total = now, loss
        self.deadline = self.last + 60
        self.duration = time.monotonic() - self.last
        self.times = {"evaluated": time.perf_counter_ns()}
        self.mixed = loss
        self.mixed = now


@pytest.mark.parametrize("shift", [0, -86400, 86400])
def test_only_readings_are_converted(shift):
    old, new = Saver(), Saver()
    source, target = (StateTracker(StateRoots(models={}, objects={"s": s}), torch.device("cpu")) for s in (old, new))
    old.save(time.monotonic())
    source.find_changes(is_full=True)
    entries, _ = source.encode()
    origin, *rest = json.loads(target.clock)
    assert not target.load(entries, {})
    assert target.convert_clocks(entries, json.dumps([origin + shift, *rest])) == (["mixed"] if shift else [])
    assert (new.total, new.duration, new.mixed) == (old.total, old.duration, old.mixed)
    moved = new.last - old.last, new.deadline - old.deadline, (new.times["evaluated"] - old.times["evaluated"]) / 1e9
    assert moved == pytest.approx([shift] * 3)


def test_other_value_with_name_of_reading_is_not_converted(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("t = x = spent = time.monotonic()\nt = 0\nt += 1\nspent -= began\nfor x in rates: pass\n")
    change = ClockChange("[86400, 0, {}]", "[0, 0, {}]")
    values = {"t": 7, "x": 0.5, "spent": 2.5}
    assert {name: change.convert(name, value, {"__file__": script}) for name, value in values.items()} == values
    assert change.unconverted == list(values)
