"""The lineage tells apart all models that could have different weights, and fills gaps in an outdated ledger."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

pytest.importorskip("opacus")

import torch

from disttrain_contract.artifacts import Artifact
from disttrain_runtime.config import WorkerConfig, from_command_line
from disttrain_runtime.distributed.group import Group, SoloGroup
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.task.strategies.privacy.accountant import merge_spans
from disttrain_runtime.task.strategies.privacy.budget import open_ledger
from disttrain_runtime.task.strategies.privacy.gaussian import describe_processors
from disttrain_runtime.task.strategies.privacy.lineage import (
    Lineage,
    add_lineage_releases,
    extend_lineage,
    hash_lineage,
    make_run_name,
)
from support.scenarios.privacy import make_span
from support.tasks.private import build

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")


@pytest.fixture
def config(tmp_path: Path) -> WorkerConfig:
    return from_command_line(["--entrypoint", "a:b", "--checkpoints", str(tmp_path)], {})


@pytest.fixture(autouse=True)
def deterministic_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "are_deterministic_algorithms_enabled", lambda: True)


def build_lineage(*entries: tuple[str, int, int]) -> Lineage:
    lineage: Lineage = ()
    for run, world_size, step in entries:
        lineage = extend_lineage(lineage, run, world_size, step)
    return lineage


def test_lineage_changes_only_with_the_weights() -> None:
    original = build_lineage(("a", 3, 0))
    assert build_lineage(("a", 3, 0), ("a", 3, 7)) == original, "recovery"
    assert build_lineage(("a", 3, 0), ("a", 2, 7), ("a", 3, 7)) == original, "a group that finished no step"
    assert build_lineage(("a", 3, 0), ("a", 2, 5), ("a", 3, 5)) == original, "an earlier checkpoint"
    lineages = [
        original,
        build_lineage(("a", 3, 0), ("a", 2, 5), ("a", 3, 7)),
        build_lineage(("a", 3, 0), ("a", 2, 6), ("a", 3, 7)),
        build_lineage(("a", 3, 0), ("b", 3, 5), ("a", 3, 7)),
    ]
    assert len(set(map(hash_lineage, lineages))) == 4


def test_trained_model_without_lineage_is_rejected() -> None:
    with pytest.raises(EntrypointError, match="trained up to step 5 without strategy.privacy"):
        extend_lineage((), "a", 3, 5)


def test_each_group_on_an_accelerator_is_a_new_run(config: WorkerConfig) -> None:
    """This must hold even with equal incarnations, as in runs that are started by hand."""

    def open_twice(device: str) -> set[str]:
        with single_rank_group():
            states = [open_ledger(config, Group(0, 1, CPU), 0)[1] for _ in range(2)]
            processors = describe_processors(build(), Group(0, 1, torch.device(device)))
        return {make_run_name(config, processors, state.opening) for state in states}

    assert (len(open_twice("cpu")), len(open_twice("cuda"))) == (1, 2)
    assert not open_twice("cuda") & open_twice("cuda")


def test_other_kernels_on_a_cpu_are_a_new_run(monkeypatch: pytest.MonkeyPatch) -> None:
    task, group = build(), SoloGroup(0, 1, CPU)
    before = describe_processors(task, group)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 99)
    assert describe_processors(task, group) not in (before, None)
    monkeypatch.setattr(torch, "are_deterministic_algorithms_enabled", lambda: False)
    assert describe_processors(task, group) is None


def test_run_name_ignores_editable_fields(config: WorkerConfig) -> None:
    """A recreated pod has the edited values and the others do not, but all must draw the same samples."""
    edited = replace(config, run=replace(config.run, hang_timeout_seconds=60.0, snapshot_every_steps=3, elastic=True))
    edited = replace(edited, run=replace(edited.run, outputs=(Artifact(name="model", uri="s3://bucket/model"),)))
    reseeded = replace(config, run=replace(config.run, seed=9))
    assert make_run_name(config, "cpu", 0) == make_run_name(edited, "cpu", 0) != make_run_name(reseeded, "cpu", 0)


def test_run_name_depends_on_layout(config: WorkerConfig) -> None:
    layouts = (None, {"bounds": [[0, 1], [1, 3]]}, {"bounds": [[0, 2], [2, 3]]})
    assert len({make_run_name(config, "cpu", 0, layout) for layout in layouts}) == 3


def test_outdated_ledger_is_completed_from_lineage() -> None:
    lineage = build_lineage(("a", 2, 0), ("b", 2, 8))
    first_run, second_run = hash_lineage(lineage[:1]), hash_lineage(lineage)
    spans = make_span(0, 5, first_run), make_span(8, 9, second_run)
    completed = merge_spans([make_span(0, 8, first_run), make_span(8, 20, second_run)])
    assert add_lineage_releases(spans, lineage, 20) == completed
    every_tenth = merge_spans([*spans, make_span(0, 2, second_run)])
    assert add_lineage_releases(spans, lineage, 20, lambda step: step // 10) == every_tenth
    assert add_lineage_releases((), (), 0) == ()
    with pytest.raises(EntrypointError, match="older than the model"):
        add_lineage_releases(spans[:1], lineage, 20)


def test_releases_at_another_sync_interval_need_the_ledger() -> None:
    """The old run synchronized every 2 steps and the new one every 100, so the new one cannot count the releases."""
    lineage, count_releases = build_lineage(("old", 2, 0)), lambda step: step // 100
    early = replace(make_span(0, 3, hash_lineage(lineage)), reach=6)
    late = replace(make_span(8, 10, hash_lineage(lineage)), reach=20)
    assert add_lineage_releases((early, late), lineage, 20, count_releases, "new") == (replace(late, first=0),)
    for spans in ((early,), ()):
        with pytest.raises(EntrypointError, match="older than the model"):
            add_lineage_releases(spans, lineage, 20, count_releases, "new")


@pytest.mark.parametrize("ranks", [1, 2])
def test_extra_state_of_several_ranks_is_a_new_run(ranks: int) -> None:
    class Counter(torch.nn.Module):
        def get_extra_state(self) -> int:
            return 0

    task, group = build(), Mock(world_size=ranks, device=CPU, all_gather_bytes=lambda own: [own] * ranks)
    assert describe_processors(task, group) is not None
    assert (describe_processors(task, group, has_extra_state=True) is None) == (ranks > 1)
    task.model.add_module("counter", Counter())
    assert (describe_processors(task, group) is None) == (ranks > 1)
