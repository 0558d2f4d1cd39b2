import json
import shutil
from importlib.metadata import version

import pytest

from benchmarks import targets


@pytest.fixture(autouse=True)
def copy_files(tmp_path, monkeypatch):
    for name in ("TARGETS", "PAGE", "README", "FRONT_PAGE"):
        monkeypatch.setattr(targets, name, shutil.copy(getattr(targets, name), tmp_path / name))


@pytest.mark.parametrize(
    ("value", "target", "met"), [(0.2, "<= 0.2", True), (0.2004, "<= 0.2", False), (0.9, ">= 0.97", False)]
)
def test_record_target_updates_results_and_page(value, target, met):
    targets.record_target("other", 1, "<= 7", ours="1 GB", baseline="9 GB", n=1)
    targets.record_target("speed", value, target, ours="1 s", baseline="5 s", n=3)
    results = json.loads(targets.TARGETS.read_text())
    assert (results["other"]["met"], results["speed"]["met"]) == (True, met)
    assert ("| `speed` |" in targets.README.read_text()) != met


def test_only_the_block_is_replaced():
    text = "before\n<!-- a: generated from benchmarks/results -->\n{}<!-- end of a -->\nafter\n"
    targets.PAGE.write_text(text.format("stale\n"))
    targets.replace_block(targets.PAGE, "a", "new\n")
    assert targets.PAGE.read_text() == text.format("new\n")


def test_summary_names_the_version_and_the_command():
    targets.record_target("loop_step_time", 0.2, "<= 1", ours="1 s", baseline="5 s", n=3, command="make bench")
    assert f"| 1 s | 5 s | 3 | {version('disttrain')} | `make bench` |" in targets.PAGE.read_text()


def test_page_has_the_recorded_results():
    pages = {page: page.read_text() for page in (targets.PAGE, targets.README, targets.FRONT_PAGE)}
    targets.write_tables(json.loads(targets.TARGETS.read_text()))
    assert {page: page.read_text() for page in pages} == pages, "run `python -m benchmarks.targets`"


def test_summary_omits_a_target_without_a_result():
    assert "A step" not in targets.format_summary({}, {"speed": "A step"})
