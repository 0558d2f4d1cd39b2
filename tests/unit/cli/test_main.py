"""Tests for the CLI as a whole: help, error messages and exit codes."""

from __future__ import annotations

import re

import pytest

from disttrain.cli import main, session
from disttrain.cli.help import OPTION_GROUPS
from support.cli import COMMANDS, Cli
from support.fakes.api import FakeApi


def test_help_lists_commands(cli: Cli) -> None:
    output = cli("--help").out
    assert sorted(re.findall(r"^  ([a-z]+)  ", output, re.MULTILINE)) == sorted(COMMANDS)
    assert "..." not in output.partition("Options:")[2], "a summary is cut off"
    assert cli().out == output


def test_help_groups_options(cli: Cli) -> None:
    output = cli("run", "--help").out
    assert output.index("--local ") < output.index("\nWorkers:") < output.index("  --gpus") < output.index("\nProgram:")
    assert all(f" --{name} " in output for names in OPTION_GROUPS.values() for name in names)


@pytest.mark.parametrize("command", COMMANDS)
def test_help_fits_80_columns(cli: Cli, command: str) -> None:
    done = cli(command, "--help")
    assert done.code == 0
    assert all(len(line) <= 80 for line in done.out.splitlines())


@pytest.mark.parametrize("command", [c for c in COMMANDS if c not in ("explain", "unpack")])
def test_connection_flags(cli: Cli, command: str) -> None:
    output = cli(command, "--help").out
    assert all(flag in output for flag in ("--namespace", "--context", "--kubeconfig"))


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["submt"], "error: No such command 'submt'. Did you mean 'submit'?"),
        (["logs"], "error: Missing argument 'JOB'.\n  → disttrain logs --help"),
        (["submit"], "error: Missing option '--filename' / '-f'."),
        (["list", "--nonsense"], "error: No such option"),  # The rest depends on the version of click.
        (["list", "-o", "xml"], "error: Invalid value for '--output' / '-o'"),
        (["submit", "-f", "/absent"], "error: cannot read /absent: No such file or directory"),
        (["list", "--context", "nonsense"], "error: no usable kubeconfig"),
    ],
)
def test_usage_errors_exit_2(cli: Cli, args: list[str], expected: str) -> None:
    done = cli(*args)
    assert done.code == 2
    assert expected in done.err


def test_version(cli: Cli) -> None:
    assert cli("--version").out.startswith("disttrain ")


def test_unreachable_server(api: FakeApi, cli: Cli) -> None:
    api.stop()
    done = cli("list")
    assert done.code == 2
    assert done.err.startswith(f"error: the API server at {api.url} does not respond")


def test_missing_crd_suggests_install(api: FakeApi, cli: Cli) -> None:
    api.installed = False
    assert "→ install the operator: disttrain unpack && helm install" in cli("list").err


def test_internal_error_exits_70(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "client", lambda *args: 1 / 0)
    done = cli("list")
    assert (done.code, "ZeroDivisionError" in done.err, "this is a bug in disttrain" in done.err) == (70, True, True)
    monkeypatch.setenv(main.DEBUG, "1")
    with pytest.raises(ZeroDivisionError):
        cli("list")


@pytest.mark.parametrize("command", ["wait", "describe", "logs", "follow", "delete"])
def test_empty_job_name_is_rejected(cli: Cli, command: str) -> None:
    done = cli(command, "")
    assert done.code == 2 and "name is empty" in done.err, done
