"""The traffic formulas, checked against hand calculations."""

from __future__ import annotations

import pytest

from benchmarks.strategies import formulas
from benchmarks.strategies.formulas import Sizes
from benchmarks.strategies.formulas_mesh import Grid, mesh
from benchmarks.strategies.rows import ROWS, get_row, select_rows

THREE = Sizes(shapes=((100, 50), (100,)), ranks=3, batch=12)
"""5,100 parameters: 20,400 bytes."""


@pytest.mark.parametrize(
    ("formula", "sent"),
    [
        (formulas.all_reduce, 27_200),
        (formulas.half, 13_600),
        (formulas.top_k(0.01), 2 * 8 * 51),
        (formulas.power_sgd(2), 4 / 3 * 4 * (2 * 150 + 100)),
        (formulas.parameter_server(16), 2 / 3 * 20_400 * 2.125),
        (formulas.averaging(8), 27_200 * 3 / 8),
        (formulas.averaging(16, moments=0), 27_200 / 16),
        (formulas.round_robin(4), 20_400 * 2 / 3 / 4),
        (formulas.gossip(1, 16), 20_400 + 27_200 / 16),
        (formulas.fsdp, 40_800),
        (formulas.fsdp_half, 27_200),
        (formulas.tensor([50]), 4 / 3 * 4 * 12 * 50),
        (formulas.pipeline([50, 100]), 2 * 4 * 12 * 150 / 3),
    ],
)
def test_bytes_of_three_ranks(formula: formulas.Formula, sent: float) -> None:
    assert formula(THREE) == pytest.approx(sent)


def test_hybrid_sends_within_and_between_workers() -> None:
    four = Sizes(shapes=((100,),), ranks=4, batch=8)
    assert formulas.hybrid(2)(four) == pytest.approx(3 / 2 * 400 + 400 / 2)


def test_power_sgd_skips_matrices_that_do_not_shrink() -> None:
    assert formulas.power_sgd_values(10, 4, 2, 2) == 40
    assert formulas.power_sgd_values(10, 40, 2, 2) == 100


def test_relative_error_is_signed() -> None:
    assert formulas.relative_error(102, 100) == pytest.approx(0.02)
    assert formulas.relative_error(99, 100) == pytest.approx(-0.01)


def test_rows_are_selected_in_table_order() -> None:
    assert [row.name for row in select_rows(["topK", "allReduce"])] == ["allReduce", "topK"]
    assert select_rows(None) == list(ROWS)
    assert get_row("gossip").baseline == "gossip"
    with pytest.raises(SystemExit, match="morse"):
        select_rows(["morse"])


def test_mesh_formula_sums_its_axes() -> None:
    """Each of eight ranks has a quarter of the parameters and half of the samples."""
    eight = Sizes(shapes=((100, 50), (100,)), ranks=8, batch=12)
    layers, activations, replicas = 4 * 6 * 150 / 2, 2 * 4 * 6 * 50 / 2, 20_400 / 4
    assert mesh(Grid(2, 2, 2), [50] * 3, [50])(eight) == pytest.approx(layers + activations + replicas)


def test_mesh_with_one_axis_equals_that_axis() -> None:
    assert mesh(Grid(3, 1, 1), [50], [])(THREE) == pytest.approx(formulas.all_reduce(THREE))
    without = Sizes(shapes=(), ranks=3, batch=12)
    assert mesh(Grid(1, 1, 3), [50], [])(without) == pytest.approx(formulas.tensor([50])(without))
    assert mesh(Grid(1, 3, 1), [], [50, 100])(without) == pytest.approx(formulas.pipeline([50, 100])(without))


def test_every_row_has_a_baseline_and_a_unique_name() -> None:
    registry = pytest.importorskip("benchmarks.strategies.baselines.registry")
    assert {row.baseline for row in ROWS} == registry.BASELINES.keys()
    assert len({row.name for row in ROWS}) == len(ROWS)
