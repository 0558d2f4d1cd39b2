"""The examples' job files are valid and match the code that they run."""

from __future__ import annotations

import ast
import importlib.util
import re
from pathlib import Path

import pytest
import yaml

from disttrain.sdk.check import check
from disttrain_api.job import DistTrainJob
from support.documentation import DOCS, read_marked_blocks

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*/job.yaml")), ids=lambda path: path.parent.name)
def test_job_file_is_valid_and_entrypoint_exists(path: Path) -> None:
    job = DistTrainJob.model_validate(yaml.safe_load(path.read_text()))
    if job.spec.entrypoint:
        module, _, function = job.spec.entrypoint.partition(":")
        source = (EXAMPLES / (module.replace(".", "/") + ".py")).read_text()
        assert function in {node.name for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)}
    else:
        assert job.spec.command is not None
        script = re.search(r"(?:/workspace/)?(\S+\.py)", " ".join(job.spec.command))[1]
        assert (EXAMPLES.parent / script).is_file()


def test_task_guide_matches_digits_example() -> None:
    guide_job = yaml.safe_load(read_marked_blocks(DOCS / "training" / "task.md")["task"])
    file = yaml.safe_load((EXAMPLES / "digits" / "job.yaml").read_text())
    assert {guide_job["spec"][key] == file["spec"][key] for key in ("image", "entrypoint", "workers")} == {True}
    tree = ast.parse((EXAMPLES / "digits" / "task.py").read_text())
    (build,) = [node for node in tree.body if isinstance(node, ast.FunctionDef) and node.name == "build"]
    options = {word for word in guide_job["spec"]["args"] if word.startswith("--")}
    assert options <= {f"--{argument.arg}" for argument in build.args.args}


def test_tune_file_matches_digits_example() -> None:
    search = pytest.importorskip("disttrain.sdk.tune", reason="needs optuna").read(EXAMPLES / "digits" / "tune.yaml")
    tree = ast.parse((EXAMPLES / "digits" / "task.py").read_text())
    (build,) = [node for node in tree.body if isinstance(node, ast.FunctionDef) and node.name == "build"]
    assert search.parameters.keys() <= {argument.arg for argument in build.args.args}
    assert f'metrics={{"{search.metric}": ' in ast.unparse(build).replace("'", '"')


def test_plain_script_does_not_import_disttrain() -> None:
    tree = ast.parse((EXAMPLES / "text" / "train.py").read_text())
    imports = [n for n in ast.walk(tree) if isinstance(n, (ast.Import, ast.ImportFrom))]
    names = {alias.name for n in imports for alias in n.names} | {
        n.module for n in imports if isinstance(n, ast.ImportFrom)
    }
    assert not [name for name in names if name and name.startswith("disttrain")]


def test_text_is_complete_and_small() -> None:
    text = (EXAMPLES / "text" / "alice.txt").read_text(encoding="ascii")
    assert "Down the Rabbit-Hole" in text
    assert text.rstrip().endswith("THE END")
    assert len(text) < 300_000


def test_digits_data_ships_with_sklearn() -> None:
    package = importlib.util.find_spec("sklearn")
    assert package is not None
    assert package.origin is not None
    assert (Path(package.origin).parent / "datasets" / "data" / "digits.csv.gz").is_file()


def test_ddp_example_is_unchanged() -> None:
    manifest = yaml.safe_load((EXAMPLES / "ddp" / "job.yaml").read_text())
    assert "disttrain" not in (EXAMPLES / "ddp" / "train.py").read_text()
    assert manifest["spec"]["recovery"]["resumeLoops"]
    assert check(manifest) == []
