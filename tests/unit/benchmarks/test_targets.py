import json

import pytest

from benchmarks import targets


@pytest.mark.parametrize(
    ("value", "target", "met"), [(0.2, "<= 0.2", True), (0.2004, "<= 0.2", False), (0.9, ">= 0.97", False)]
)
def test_record_target_updates_results_and_page(tmp_path, monkeypatch, value, target, met):
    monkeypatch.setattr(targets, "TARGETS", tmp_path / "targets.json")
    monkeypatch.setattr(targets, "PAGE", tmp_path / "page.md")
    targets.PAGE.write_text(f"before\n{targets.BEGIN}stale\n{targets.END}after\n")
    targets.record_target("other", 1, "<= 7", ours="1 GB", baseline="9 GB", n=1)
    targets.record_target("speed", value, target, ours="1 s", baseline="5 s", n=3)
    results = json.loads(targets.TARGETS.read_text())
    assert (results["other"]["met"], results["speed"]["met"]) == (True, met)
    assert targets.PAGE.read_text() == f"before\n{targets.BEGIN}{targets.format_table(results)}{targets.END}after\n"
