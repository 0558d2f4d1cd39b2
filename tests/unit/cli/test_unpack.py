"""Tests that the installed package is enough: it writes out the chart, and no hint needs a checkout."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_chart_and_example_are_written_once(cli, tmp_path):
    folder = tmp_path / "my files"
    done = cli("unpack", str(folder))
    assert done.code == 0 and f"disttrain '{folder}/chart' -n" in done.out
    assert (folder / "chart/files/crds/disttrain.dev_disttrainjobs.yaml").is_file()
    assert cli("explain", "--offline", "-f", str(folder / "example/job.yaml")).code == 0
    (folder / "chart/values.yaml").write_text("edited")
    assert cli("unpack", str(folder)).code == 2 and (folder / "chart/values.yaml").read_text() == "edited"


def test_no_message_needs_checkout():
    pattern = re.compile(r"(?<![\w/])(docs|examples)/\w|\./helm|in a checkout|make (cluster-up|deploy)")
    found = []
    for file in [*ROOT.glob("operator/**/*.py"), *ROOT.glob("trainer_image/disttrain*/**/*.py")]:
        if pattern.search(text := file.read_text()):
            nodes = list(ast.walk(ast.parse(text)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
            found += filter(pattern.search, texts)
    assert not found
