import re
import subprocess

import pytest

from benchmarks.__main__ import BENCHMARKS, main
from dev.access import REPOSITORY


def test_each_name_has_a_program():
    for benchmark in BENCHMARKS.values():
        path = REPOSITORY.joinpath("benchmarks", *benchmark.command.split()[0].split("."))
        assert path.with_suffix(".py").exists() or (path / "__main__.py").exists()


def test_documented_names_exist():
    text = subprocess.check_output(["grep", "-rhI", "make bench", "docs", "benchmarks"], cwd=REPOSITORY, text=True)
    assert set(re.findall(r"make bench NAME=([a-z0-9-]+)", text)) <= set(BENCHMARKS)


def test_unknown_name_is_refused():
    with pytest.raises(SystemExit, match="no benchmark named 'strom'"):
        main(["strom"])
