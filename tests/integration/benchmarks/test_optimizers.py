"""No optimizer of the common libraries continues differently after a copy."""

from __future__ import annotations

import json

import pytest

from benchmarks.optimizers.__main__ import RESULTS, measure_library
from support.optimizers.catalog import LIBRARIES
from support.optimizers.trial import EXACT, SILENT

pytestmark = [pytest.mark.torch, pytest.mark.release]


@pytest.mark.parametrize("library", [name for name in LIBRARIES if name != "torch"])
def test_optimizer_is_exact_or_listed(library):
    listed = json.loads(RESULTS.read_text())["not exact"]
    outcomes = measure_library(library)
    unexpected = {
        name: outcome
        for name, outcome in outcomes.items()
        if outcome.verdict == SILENT
        or (outcome.verdict != EXACT and not listed.get(name, "").startswith(outcome.verdict))
    }
    assert outcomes and not unexpected
