"""Run the CLI in the test process and capture its output."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from unittest import mock

import pytest
import typer

from disttrain.cli.main import run

COMMANDS = (
    "run", "submit", "follow", "list", "get", "describe", "logs", "ls", "cp", "export", "checkpoints", "dashboard",
    "explain", "suspend", "resume", "delete", "wait", "verify", "doctor", "nodes", "tune", "unpack", "stacks", "debug",
)  # fmt: skip


@dataclass(frozen=True)
class CliResult:
    """The exit code, standard output and standard error of a command."""

    code: int
    out: str
    err: str


Cli = Callable[..., CliResult]
_get_command = cache(typer.main.get_command)
"""Building the parsers of all commands takes longer than most commands."""


def run_cli(args: Sequence[str], capfd: pytest.CaptureFixture[str]) -> CliResult:
    """Run one command, discarding any output that was captured before it."""
    capfd.readouterr()
    with mock.patch.object(typer.main, "get_command", _get_command):
        code = run(list(args))
    captured = capfd.readouterr()
    return CliResult(code, captured.out, captured.err)
