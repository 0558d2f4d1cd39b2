"""The arithmetic of `snapshot_pause`."""

import pytest

from benchmarks import targets
from benchmarks.snapshots import pause


def build_result(*ours):
    return {
        "commit": "abc",
        "ours": [{"pauses": ours, "steps": [0.6]}],
        "baseline": [{"pauses": [0.9], "steps": [0.7]}, {"pauses": [1.1], "steps": [0.7]}],
    }


@pytest.mark.parametrize(("ours", "value", "met"), [((0, 0, 0.6), 0.2, False), ((-0.02, 0.01), 0, True)])
def test_target_compares_means(ours, value, met):
    result = pause.summarize(build_result(*ours))
    assert (result.value, result.met) == (pytest.approx(value), met)


def test_table_has_a_row_for_each_workload():
    block = pause.format_block({"zero": build_result(0.1, 0.3)})
    assert "| 200 ± 100 ms | 1000 ± 100 ms | 600 ms and 700 ms | 2 | abc |" in block
    assert block.count("Not measured yet") == 2


def test_page_has_the_recorded_results():
    assert pause.format_block(pause.read_recorded_results()) in targets.PAGE.read_text()
