"""Each kind of loop recovers on GPUs with the result of an undisturbed run."""

from __future__ import annotations

import pytest

from tests.support.gpu.jobs import parse_evaluations, parse_results

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("program", ["own_loop", "hf_trainer", "lightning_fit"])
def test_killed_rank_recovers_exactly(gpus, program):
    run = gpus.run(program, "kill")
    expected = gpus.run_undisturbed(program)
    assert parse_results(run.log) == parse_results(expected)
    assert parse_evaluations(run.log) == parse_evaluations(expected)
