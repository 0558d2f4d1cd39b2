"""A step waits for the GPU only once more than under torchrun, or twice in a resumable loop."""

from __future__ import annotations

import statistics

import pytest

from benchmarks.scripts.device_waits import LOOPS, count_added_waits
from tests.support.gpu.jobs import simulator_only

pytestmark = [pytest.mark.torch, pytest.mark.more, simulator_only]


@pytest.mark.parametrize("loop", LOOPS)
def test_added_waits_of_an_ordinary_step(tmp_path, loop):
    for waits in count_added_waits(loop, 30, tmp_path):
        # Lightning's broadcast of SIGTERM, which disttrain replaces, has two waits.
        assert statistics.median(waits) == {"trainer": 1, "lightning": -1, "own_loop": 2}[loop], waits
