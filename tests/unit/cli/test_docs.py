"""Tests that docs/client.md lists the exit codes of the CLI."""

from __future__ import annotations

import re

from disttrain.cli.exits import CliExitCode
from support.documentation import DOCS


def test_documented_exit_codes() -> None:
    text = (DOCS / "client.md").read_text()
    assert {int(code) for code in re.findall(r"^\| (\d+) \|", text, flags=re.M)} == set(CliExitCode)
