"""`StateSnapshot` copies state, or borrows copies that already exist."""

from __future__ import annotations

from collections import Counter

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.snapshot import StateSnapshot, storage_key

pytestmark = pytest.mark.torch


def test_snapshot_is_independent_of_original() -> None:
    snapshot, weight = StateSnapshot(), torch.arange(4.0)
    for value in (1.0, 2.0):
        weight.fill_(value)
        snapshot.save({"model": {"weight": weight, "step": 3}})
    weight.fill_(7.0)
    copy = snapshot.view()["model"]
    assert copy["weight"].tolist() == [2.0] * 4 and copy["step"] == 3


def test_unserializable_state_is_rejected() -> None:
    snapshot = StateSnapshot()
    with pytest.raises(TaskError, match="key of type float"):
        snapshot.save({"schedule": {"milestones": Counter([0.5])}})
    snapshot.save({"schedule": {"milestones": Counter([5])}})
    assert type(snapshot.view()["schedule"]["milestones"]) is Counter
    with pytest.raises(TaskError, match="schedule.later"):
        snapshot.save({"schedule": {"later": {1, 2}}})


def test_existing_copy_is_borrowed_only_for_same_view() -> None:
    snapshot, weight = StateSnapshot(), torch.arange(9.0).view(3, 3)
    existing = weight.clone()
    snapshot.save({"model": {"w": weight, "transposed": weight.T}}, {storage_key(weight): existing})
    weight.zero_()
    existing[0, 0] = 5.0
    saved = snapshot.view()["model"]
    assert saved["w"][0].tolist() == [5.0, 1.0, 2.0]
    assert saved["transposed"][0].tolist() == [0.0, 3.0, 6.0]


def test_borrowed_copy_is_never_overwritten() -> None:
    snapshot, weight, existing = StateSnapshot(), torch.ones(2), torch.ones(2)
    snapshot.save({"model": {"w": weight}}, {storage_key(weight): existing})
    snapshot.save({"model": {"w": torch.zeros(2)}})
    assert existing.tolist() == [1.0, 1.0]
