"""Tests that docs/reference/cli.md matches the commands, options, exit codes and output of the CLI."""

from __future__ import annotations

import re
from pathlib import Path

from disttrain.cli.exits import CliExitCode
from support.cli import COMMANDS, Cli

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "docs" / "reference" / "cli.md").read_text()


def test_every_command_is_documented() -> None:
    rows = [line for line in TEXT.splitlines() if line.startswith("| `")]
    named = {name for row in rows for name in re.findall(r"`(\w+) (?:JOB|-f|\[)", row)}
    assert named == set(COMMANDS)


def test_documented_options_exist(cli: Cli) -> None:
    for row in (line for line in TEXT.splitlines() if re.match(r"\| `\w+ ", line)):
        cell = row.split(" | ")[0]
        for name in re.findall(r"`(\w+) ", cell):
            help_text = cli(name, "--help").out
            for option in re.findall(r"(?<!\w)--?[a-z][a-z-]*", cell):
                assert option in help_text, f"{name} {option}"


def test_documented_exit_codes() -> None:
    assert {int(code) for code in re.findall(r"^\| (\d+) \|", TEXT, flags=re.M)} == set(CliExitCode)


def test_documented_explain_output(cli: Cli, tmp_path: Path) -> None:
    job, shown = re.findall(r"```yaml\n(.*?)```\n```\n\$ disttrain explain -f job.yaml\n(.*?)```", TEXT, flags=re.S)[0]
    (tmp_path / "job.yaml").write_text(job)
    assert cli("explain", "-f", str(tmp_path / "job.yaml")).out == shown, "update docs/reference/cli.md"
