"""Tests that the plans of a snapshot never outlive the state that they describe."""

import json
import math
import weakref
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from disttrain_runtime.recovery.tracking.adapters import StateDict
from disttrain_runtime.recovery.tracking.optimizer_plan import OptimizerPlan
from disttrain_runtime.serialization import digests, packed
from disttrain_runtime.serialization.non_finite import ValueClass, scan_values
from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.system.lookups import reuse_lookups
from disttrain_runtime.torch_compat import model_plan
from support.scenarios.early_writers import open_rank
from support.scenarios.state_changes import CHANGES, find_stale_snapshots

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("change", CHANGES)
def test_planned_snapshot_equals_full_walk(change: str) -> None:
    assert list(find_stale_snapshots([change] * 2, seed=0)) == []


def test_comparison_finds_a_missing_guard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OptimizerPlan, "is_valid_for", lambda plan, _, index: plan._guards[0] == index)
    assert list(find_stale_snapshots(["transpose_moment"], seed=0)) == ["transpose_moment"]


def test_plans_keep_no_memory_alive() -> None:
    with open_rank(torch.device("cpu")) as rank:
        rank.sync(is_blocking=True)
        weight = rank.model.hidden.weight
        storages = [weakref.ref(t.untyped_storage()) for t in (weight, rank.optimizer.state[weight]["momentum_buffer"])]
        weight.data = weight.data.clone()
        rank.optimizer.state.clear()
        assert [storage() for storage in storages] == [None, None]


def test_counter_in_the_state_keeps_the_plan() -> None:
    with open_rank(torch.device("cpu")) as rank:
        plans = []
        for step in (1, 2):
            rank.optimizer.state[rank.model.hidden.weight]["step"] = step
            rank.sync(is_blocking=True)
            plans.append(rank.state.optimizers._plan)
        assert plans[0] is plans[1] is not None


def test_model_with_its_own_walk_has_no_plan() -> None:
    class Trainable(nn.Linear):
        def named_parameters(self, *args, **kwargs):
            return (item for item in super().named_parameters(*args, **kwargs) if item[1].requires_grad)

    model = Trainable(2, 2)
    assert model_plan.list_model_members(model).parameter_names == ["weight", "bias"]
    model.weight.requires_grad_(False)
    assert model_plan.list_model_members(model).parameter_names == ["bias"]


SQUARE = torch.arange(4.0).view(2, 2)
TENSORS = [SQUARE, SQUARE.detach(), SQUARE.t(), SQUARE + 1, SQUARE[0], SQUARE.long(), torch.empty(0)]
KEYS = st.sampled_from(["a", "a.0", 0, "\n"])
STATES = st.recursive(
    st.sampled_from([*TENSORS, 0, True, 1.5, math.nan, -math.inf, None, '"\né', Counter({1: 2})]),
    lambda inner: st.lists(inner, max_size=2) | st.tuples(inner, inner) | st.dictionaries(KEYS, inner, max_size=2),
    max_leaves=4,
)


@given(st.lists(STATES, min_size=3, max_size=8))
def test_packing_plan_equals_full_walk(values: list) -> None:
    plans: dict = {}
    for value in values:
        state = {"key": [value, SQUARE]}
        flat = packed.FlatState(state, plans)
        structure, groups = flatten_state(state, merge_tied=True)
        assert json.loads(flat.structure) == structure.decode()
        torch.testing.assert_close(flat.tensors, {("key", name): each for name, each in groups["key"].items()})


def test_device_digest_does_not_depend_on_the_batch() -> None:
    parts = [
        torch.randn(3),
        torch.randn(5000),
        torch.randn(9001).half()[1:],
        torch.randn(70, 90).t(),
        torch.randn(4096),
    ]
    for part, pieces in zip(parts, digests._compress_each(parts), strict=True):
        assert torch.equal(torch.cat(pieces), digests.compress_part(part.contiguous().clone()))


def test_state_dict_of_the_script_ends_the_lookups() -> None:
    model = nn.Linear(2, 2)
    with reuse_lookups():
        model_plan.list_model_members(model)
        StateDict(SimpleNamespace(state_dict=lambda: setattr(model, "bias", None))).read()
        assert model_plan.list_model_members(model).parameter_names == ["weight"]


def test_freed_tensor_is_refused() -> None:
    plans, weight = {}, torch.ones(4)
    packed.FlatState({"state": {"weight": weight}}, plans)
    weight.untyped_storage().resize_(0)
    with pytest.raises(TypeError, match="weight has been freed"):
        packed.FlatState({"state": {"weight": weight}}, plans)


def test_cycle_is_refused() -> None:
    items: list = []
    items.append(items)
    with pytest.raises(TypeError, match="contains itself"):
        packed.FlatState({"state": items})


def test_batched_scan_works_under_autocast() -> None:
    with torch.autocast("cpu"):
        assert scan_values([[torch.ones(2).half(), torch.full((2,), math.nan).half()]])[0].worst is ValueClass.NAN
