"""Registers the commands and turns exceptions into short messages and exit codes."""

from __future__ import annotations

import io
import os
import re
import sys
from typing import TYPE_CHECKING

import typer

from disttrain.cli import (
    control,
    dashboard,
    debug,
    describe,
    doctor,
    explain,
    listing,
    logs,
    nodes,
    results,
    session,
    stacks,
    submit,
    tune,
    unpack,
    verify,
)
from disttrain.cli import run as run_command
from disttrain.cli.entry_point import report_missing_package
from disttrain.cli.exits import CliExitCode
from disttrain.cli.help import GroupedCommands, GroupedOptions

if TYPE_CHECKING:
    from disttrain.sdk.errors import Invalid

DEBUG = "DISTTRAIN_DEBUG"
"""If this variable is set, errors are raised with their tracebacks."""

_MAX_MESSAGE = 6000
_CLI_MODULES = frozenset(
    {"aiohttp", "cel", "kubernetes", "pathspec", "pip_requirements_parser", "prometheus_client", "pydantic", "rich",
     "websockets", "yaml"}
)  # fmt: skip
"""The commands import these parts of the extra `cli` late, and an environment may have typer for another reason."""

app = typer.Typer(
    name="disttrain",
    cls=GroupedCommands,
    help="Run fault-tolerant PyTorch training on Kubernetes.",
    epilog="Exit codes: 0 succeeded, 1 failed, 2 rejected, 124 timeout, 130 interrupted (the job keeps running).",
    pretty_exceptions_enable=False,
    rich_markup_mode=None,  # Rich help would take longer than the rest of startup.
    context_settings={"help_option_names": ["-h", "--help"]},
)
app.command("run", cls=GroupedOptions, context_settings=run_command.CONTEXT_SETTINGS)(run_command.run)
app.command("submit")(submit.submit)
app.command("follow")(submit.follow)
app.command("list")(listing.list_jobs)
app.command("get")(listing.get)
app.command("describe")(describe.describe)
app.command("logs")(logs.logs)
app.command("stacks")(stacks.stacks)
app.command("debug")(debug.debug)
app.command("ls")(results.list_files)
app.command("cp")(results.copy)
app.command("export")(results.export)
app.command("checkpoints")(results.checkpoints)
app.command("dashboard")(dashboard.dashboard)
app.command("explain")(explain.explain)
app.command("suspend")(control.suspend)
app.command("resume")(control.resume)
app.command("delete")(control.delete)
app.command("wait")(control.wait)
app.command("verify", cls=GroupedOptions, context_settings=run_command.CONTEXT_SETTINGS)(verify.verify)
app.command("doctor")(doctor.doctor)
app.command("nodes")(nodes.nodes)
app.command("tune")(tune.tune)
app.command("unpack")(unpack.unpack)


@app.callback(invoke_without_command=True)
def root(version: bool = typer.Option(False, "--version", help="Print the version.", is_eager=True)) -> None:
    """Run fault-tolerant PyTorch training on Kubernetes."""
    if version:
        from importlib import metadata

        print(f"disttrain {metadata.version('disttrain')}")
        raise typer.Exit


def run(args: list[str]) -> int:
    """Run one command and return its exit code."""
    for stream in (sys.stdout, sys.stderr):  # Do not fail on characters that the terminal's encoding lacks.
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")
    try:
        args = args or ["--help"]
        code = typer.main.get_command(app).main(args=args, prog_name=session.prog(), standalone_mode=False)
        sys.stdout.flush()
        return int(code or 0)
    except BrokenPipeError:  # Raised by the final flush in `disttrain logs | head`.
        return _handle_closed_pipe()
    except SystemExit as system_exit:
        if not isinstance(system_exit.__context__, BrokenPipeError):
            raise
        return _handle_closed_pipe()  # typer turns a broken pipe inside a command into exit code 1.
    except KeyboardInterrupt, typer.Abort:
        return CliExitCode.INTERRUPTED
    except Exception as problem:
        if os.environ.get(DEBUG):
            raise
        if isinstance(problem, ModuleNotFoundError) and problem.name in _CLI_MODULES:
            return report_missing_package(problem)
        return _report_error(problem)


def _handle_closed_pipe() -> int:
    """Discard the remaining output and report success, because the reader closed the pipe."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return CliExitCode.SUCCEEDED


def _report_error(problem: Exception) -> int:
    from disttrain.sdk import errors

    if isinstance(problem, errors.DisttrainError):
        lines = _format_field_errors(problem) if isinstance(problem, errors.Invalid) else []
        _print_error(f"error: {problem}", *lines, hint=problem.hint)
        return CliExitCode.TIMEOUT if isinstance(problem, errors.TimedOut) else CliExitCode.REFUSED
    if hasattr(problem, "format_message"):  # A click usage error. typer does not export its class.
        context = getattr(problem, "ctx", None)
        path = context.command_path if context is not None else session.prog()
        _print_error(f"error: {problem.format_message()}", hint=f"{path} --help")
        return CliExitCode.REFUSED
    _print_error(
        f"error: {type(problem).__name__}: {problem}",
        hint=f"this is a bug in disttrain; set {DEBUG}=1 for the traceback",
    )
    return CliExitCode.DEFECT


def _format_field_errors(problem: Invalid) -> list[str]:
    from disttrain.sdk.check import add_suggestion

    return [f"  {error.field or 'the job'}: {error.message}" for error in map(add_suggestion, problem.fields)]


def _print_error(*lines: str, hint: str) -> None:
    from disttrain.sdk.escape import escape_control_chars  # An error from the API server can quote untrusted text.

    console = session.err()
    for line in lines:
        style = "red" if line is lines[0] else ""
        console.print(escape_control_chars(_shorten_words(line)), soft_wrap=True, style=style)
    if hint:
        console.print(f"  → {escape_control_chars(_shorten_words(hint))}", soft_wrap=True, style="dim")


def _shorten_words(message: str) -> str:
    """Cut the huge values that a message repeats, and keep the cause and the fix around them."""
    message = re.sub(r"(?<!\S)(\S{200})\S{800,}", r"\1...", message)
    if len(message) > _MAX_MESSAGE:
        return f"{message[: _MAX_MESSAGE // 2]} ... {message[-_MAX_MESSAGE // 2 :]}"
    return message


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
