"""A stranger adds a strategy as docs/strategies/adding-one.md says: one file, one line, one test. Here it is done, and the test run."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

pytest.importorskip("torch")

import torch

from disttrain_contract.combinations import validation_errors
from disttrain_contract.strategy import METHODS, Compression, Parallelism, Privacy, StrategyConfig, Synchronization
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.strategies import make_strategy
from support.tasks.basic import build

pytestmark = [pytest.mark.torch, pytest.mark.timeout(240)]

ROOT = Path(__file__).parents[4]
PAGE = ROOT / "docs" / "strategies" / "adding-one.md"
FILE, LINE, TEST = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
STRATEGIES = Path("trainer_image/disttrain_runtime/strategies")


def follow_the_page(tree: Path) -> None:
    """A copy of the tree with what the page says, and nothing else."""
    for part in ("operator/disttrain", "trainer_image", "tests/integration/gloo/recovery", "tests/support"):
        shutil.copytree(ROOT / part, tree / part, ignore=shutil.ignore_patterns("__pycache__"))
    for part in ("pyproject.toml", "tests/conftest.py"):
        shutil.copy(ROOT / part, tree / part)
    (tree / STRATEGIES / "one_message.py").write_text(FILE)
    table = tree / "trainer_image" / "disttrain_contract" / "strategy.py"
    first, rest = re.split(
        r"(?<=^METHODS: Mapping\[str, str\] = MappingProxyType\(\{\n)",
        table.read_text(),
        maxsplit=1,
        flags=re.MULTILINE,
    )
    table.write_text(first + LINE + rest)
    (tree / "tests" / "strategies").mkdir()
    (tree / "tests" / "strategies" / "test_one_message.py").write_text(TEST)


def python(tree: Path, *words: str) -> str:
    """What a module of the copy says."""
    path = os.pathsep.join(
        map(str, (tree, tree / "trainer_image", tree / "operator", ROOT))
    )  # the last for what conftest.py needs
    done = subprocess.run(
        [sys.executable, "-m", *words],
        cwd=tree, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True, timeout=200, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.more
def test_a_strategy_takes_one_file_one_line_and_one_test(tmp_path: Path) -> None:
    follow_the_page(tmp_path)
    said = python(
        tmp_path, "pytest", "-q", "-p", "no:cacheprovider", "tests/integration/gloo/strategies/test_one_message.py"
    )
    assert "3 passed" in said


def test_the_same_line_is_all_that_a_job_needs_too(tmp_path: Path) -> None:
    """`make crd`, in the copy."""
    follow_the_page(tmp_path)
    made = yaml.safe_load(python(tmp_path, "disttrain.api.crd"))
    spec = made["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    strategy = spec["properties"]["strategy"]["properties"]
    assert set(strategy["synchronization"]["properties"]["method"]["enum"]) == {"oneMessage", *METHODS}


@pytest.mark.parametrize(
    ("chosen", "says"),
    [
        ({"parallelism": Parallelism(tensor=2)}, "a whole model on every rank"),
        ({"parallelism": Parallelism(stages=2)}, "a whole model on every rank"),
        ({"parallelism": Parallelism(shard="hybrid")}, "a whole model on every rank"),
        ({"compression": Compression(method="topK")}, "sends everything in full"),
        ({"privacy": Privacy(noise_multiplier=1.0, max_grad_norm=1.0)}, "neither clips the gradients"),
        ({"privacy": Privacy(unit="worker", noise_multiplier=1.0, max_grad_norm=1.0)}, "choose synchronization.method"),
    ],
)
def test_what_its_class_knows_nothing_of_is_refused_and_no_other_method_takes_its_place(
    chosen: dict[str, Any], says: str
) -> None:
    """Cut models, for one, have classes of their own, which would take an unknown method for model averaging."""
    (said,) = validation_errors(StrategyConfig(synchronization=Synchronization(method="oneMessage"), **chosen))
    assert says in said


def test_without_the_line_its_name_is_refused_and_those_that_exist_are_named() -> None:
    """So the tests above have tried the copy, and not a strategy that was there before."""
    config = StrategyConfig(synchronization=Synchronization(method="oneMessage"))
    with pytest.raises(EntrypointError, match="'oneMessage' is unknown to this image; it has: allReduce, "):
        make_strategy(config, build(), torch.device("cpu"))
