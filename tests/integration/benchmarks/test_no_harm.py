"""The short form of `make bench NAME=no-harm`."""

from pathlib import Path

import pytest

from benchmarks.no_harm.compare import list_findings
from benchmarks.no_harm.jobs import run_pair
from benchmarks.no_harm.shapes import Shape

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("program", ["loop", "trainer", "lightning"])
def test_job_matches_torchrun(program: str, tmp_path: Path) -> None:
    seconds = 0.8 if program == "loop" else 0  # The stack of a step this long is sampled, alike in all programs.
    shape = Shape(epoch_steps=2, epochs=7, save_epochs=(1, 3, 5, 7), step_seconds=seconds, has_collector=False)
    ours, baseline = run_pair(tmp_path, program, shape, workers=1, checkpoint={"everySteps": 2, "keep": 10})
    assert baseline.files
    assert list_findings(ours, baseline, with_timings=False) == []
