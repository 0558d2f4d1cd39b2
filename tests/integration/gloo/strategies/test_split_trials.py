"""Tasks that couple samples, features or parameters are right or refused."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

from support.harness.gloo_ranks import MP_CONTEXT
from support.splits.ranks import Verdict, run_cases
from support.splits.tasks import Case

pytestmark = pytest.mark.torch

PLAIN = Case(0, ("pair", "pair", "pair"), "cross-entropy", "SGD")
PIPELINE = replace(PLAIN, plans=("pipeline",))
BOTH = replace(PLAIN, plans=("pipeline", "tensor"))
MATCHED, REFUSED = Verdict.MATCHED, Verdict.REFUSED
CASES = [
    (replace(PIPELINE, loss="contrastive", form="own loss"), MATCHED, "the pipeline uses none"),
    (replace(PIPELINE, layers=("looped",) * 3, schedule="zeroBubble"), MATCHED, ""),
    (replace(BOTH, layers=("pair", "trained activation"), plan_source="model"), MATCHED, ""),
    (replace(PLAIN, plans=("full",), form="reused norm"), MATCHED, ""),
    (replace(PLAIN, plans=("pipeline", "full"), layers=("experts",) * 2), MATCHED, ""),
    (replace(PLAIN, plans=("server",), layers=("experts",)), MATCHED, ""),
    (replace(PLAIN, plans=("server",), optimizer="global norm"), MATCHED, ""),
    (replace(PIPELINE, optimizer="global norm"), REFUSED, "couples the model's parameters"),
    (replace(PLAIN, plans=("sequence",), layers=("sum over positions",), plan_source="task"), REFUSED, "positions"),
    (replace(PLAIN, plans=("pipeline", "hybrid"), layers=("experts",) * 3, schedule="zeroBubble"), MATCHED, ""),
    (replace(PIPELINE, loss="contrastive", microbatches=8), REFUSED, "nothing would be learned"),
    (replace(PIPELINE, loss="balancing", microbatches=2), MATCHED, "2 data-parallel ranks and 2 microbatches"),
    (replace(PIPELINE, optimizer="clipping hook"), REFUSED, "maxGradNorm"),
    (replace(PLAIN, plans=("server",), optimizer="clipping hook"), REFUSED, "servers to 1"),
    (replace(BOTH, layers=("pair", "mixing in training"), plan_source="task"), REFUSED, "tensor_plan changes"),
    (replace(PLAIN, plans=("full",), optimizer="own norms as numbers"), REFUSED, "another update"),
    (replace(PLAIN, plans=("full", "tensor"), optimizer="Muon"), MATCHED, ""),
]


def test_split_is_right_or_refused():
    cases = [case for case, _, _ in CASES]
    outcomes = run_cases(cases, MP_CONTEXT)
    pairs = zip(CASES, outcomes, strict=True)
    assert not [(c, got) for (c, verdict, words), got in pairs if got.verdict is not verdict or words not in got.detail]
