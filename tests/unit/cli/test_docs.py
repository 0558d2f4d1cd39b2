"""Tests that docs/guides/jobs.md matches the exit codes and output of the CLI."""

from __future__ import annotations

import re
from pathlib import Path

from disttrain.cli.exits import CliExitCode
from support.cli import Cli

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "docs" / "guides" / "jobs.md").read_text()


def test_documented_exit_codes() -> None:
    assert {int(code) for code in re.findall(r"^\| (\d+) \|", TEXT, flags=re.M)} == set(CliExitCode)


def test_documented_explain_output(cli: Cli, tmp_path: Path) -> None:
    job, shown = re.findall(r"```yaml\n(.*?)```\n```\n\$ disttrain explain -f job.yaml\n(.*?)```", TEXT, flags=re.S)[0]
    (tmp_path / "job.yaml").write_text(job)
    assert cli("explain", "--offline", "-f", str(tmp_path / "job.yaml")).out == shown, "update docs/guides/jobs.md"
