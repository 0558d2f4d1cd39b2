"""Tensor-parallel ranks draw different dropout masks for their slices, and equal ones for what they replicate."""

import pytest

pytest.importorskip("torch")

from support.harness.gloo_group import run_on_ranks
from support.scenarios.sliced_dropout import record_draws

pytestmark = pytest.mark.torch


def list_shared(first, second):
    return {name for name in first if first[name] == second[name]}


def test_only_replicated_regions_share_their_draws():
    first, second = run_on_ranks(2, record_draws, ["tensor", "checkpointing", "sequence", "late"])
    assert list_shared(first["tensor"], second["tensor"]) == {"residual", "samples", "weights"}
    assert list_shared(first["sequence"], second["sequence"]) == {"samples", "weights"}
    assert len({tuple(mask) for rank in (first, second) for mask in rank["tensor"]["features"]}) == 8
    assert first["checkpointing"]["weights"] == first["tensor"]["weights"]
    # The layers of this model exchange all features, so each rank draws the whole mask.
    assert first["late"] == second["late"]
    assert len(first["late"]["features"][0]) == 2 * len(first["tensor"]["features"][0])


def test_adapter_drops_the_same_inputs_on_each_rank():
    pytest.importorskip("peft")
    first, second = (each["lora"] for each in run_on_ranks(2, record_draws, ["lora"]))
    assert list_shared(first, second) == {"residual", "samples", "weights"}


def test_stages_of_a_pipeline_do_the_same():
    ranks = run_on_ranks(4, record_draws, ["pipeline", "chain"])
    for name, shared in (("pipeline", {"residual", "samples", "weights"}), ("chain", {"residual", "weights"})):
        first, second, third, fourth = (each[name] for each in ranks)
        assert list_shared(first, second) == list_shared(third, fourth) == shared and "features" in first
