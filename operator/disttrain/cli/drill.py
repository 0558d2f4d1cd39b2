"""The `drill` command, which injects a fault and prints a table of the measured recoveries."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode
from disttrain_contract.drill import Fault

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

    from disttrain.api.status import DrillResult
    from disttrain.sdk.drill.state import DrillOptions

MAX_CAUSE = 80
"""Causes are truncated to this length in the table."""

ALIASES = {"stop": Fault.STOP_RANK, "disk-full": Fault.FILL_DISK}
"""Alternative fault names, which are accepted but not used in results."""
NAMES = ", ".join((*Fault, *ALIASES))


def parse_fault(word: str) -> Fault:
    """Parse a fault name or alias. Raises ValueError, listing all names, if it is unknown."""
    if word not in {*Fault, *ALIASES}:
        raise ValueError(f"{word!r} is not one of {NAMES}")
    return ALIASES.get(word) or Fault(word)


FaultName = Annotated[
    Fault,
    typer.Option(
        "--fault",
        metavar="FAULT",
        help=f"One of {', '.join(Fault)}. "
        f"Aliases: {', '.join(f'{word} for {fault}' for word, fault in ALIASES.items())}.",
        show_default=False,
        parser=parse_fault,
        autocompletion=lambda: list(Fault),
    ),
]
Rank = Annotated[
    int | None, typer.Option("--rank", min=0, metavar="R", help="The rank to kill or stop.", show_default=False)
]
Worker = Annotated[
    int | None,
    typer.Option(
        "--worker", min=0, metavar="W", help="The target worker. Defaults to the last one.", show_default=False
    ),
]
AtStep = Annotated[int, typer.Option("--at-step", min=0, metavar="N", help="Inject the fault after this step.")]
Repeat = Annotated[
    int, typer.Option("--repeat", min=1, metavar="K", help="Number of repetitions, with new steps in between.")
]
Seconds = Annotated[
    float, typer.Option("--seconds", min=0.1, max=600, metavar="S", help="For fill-disk: how long the disk stays full.")
]
RecoveryTimeout = Annotated[
    float, typer.Option("--timeout", min=1, metavar="S", help="Seconds to wait for each recovery.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
OperatorNamespace = Annotated[
    str, typer.Option("--operator-namespace", metavar="NAMESPACE", help="For kill-operator: the operator's namespace.")
]


def drill(
    name: options.Name,
    fault: FaultName,
    rank: Rank = None,
    worker: Worker = None,
    at_step: AtStep = 0,
    repeat: Repeat = 1,
    timeout: RecoveryTimeout = 300.0,
    seconds: Seconds = 10.0,
    yes: Yes = False,
    operator_namespace: OperatorNamespace = "disttrain-system",
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Inject a fault and measure how the job recovers.

    A drill is a real failure, so it counts as a recovery and against the failure budget like any other. The exit code
    is 0 if the job recovers in time, and 1 otherwise.
    """
    from disttrain.sdk.drill.runner import DrillRunner
    from disttrain.sdk.drill.state import DrillOptions

    drill_options = DrillOptions(
        fault=fault, rank=rank, worker=worker, at_step=at_step, repeat=repeat, timeout=timeout, seconds=seconds,
        operator_namespace=operator_namespace,
    )  # fmt: skip
    _validate(drill_options)
    client = session.client(kubeconfig, context, namespace)
    stderr = session.err()
    results: list[DrillResult] = []
    if not yes:
        times = "once" if repeat == 1 else f"{repeat} times"
        _confirm(f"Inject {fault} {times} into job {name} in namespace {client.namespace}?")
    try:
        for result in DrillRunner(client, drill_options, stderr.print).run(name):
            results.append(result)
    except KeyboardInterrupt:
        stderr.print("the job keeps running")
        return CliExitCode.INTERRUPTED
    finally:
        if results:
            show(session.out(), results)
    return CliExitCode.SUCCEEDED if all(result.recovered for result in results) else CliExitCode.FAILED


def show(console: Console, results: Sequence[DrillResult]) -> None:
    """Print the results as a table, followed by their medians if there are several."""
    session.show(console, build_table(results))
    if line := format_medians(results):
        console.print(line)


def build_table(results: Sequence[DrillResult]) -> Table:
    """Build a table with one row per drill."""
    from rich.table import Table

    grid = Table(box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim")
    for title in ("FAULT", "TARGET", "STEP", "CLASS", "DETECTED", "RECOVERED", "STATE FROM", "LOST STEPS"):
        grid.add_column(title, no_wrap=True)
    grid.add_column("CAUSE", overflow="fold")
    for result in results:
        grid.add_row(*_format_row(result))
    return grid


def format_medians(results: Sequence[DrillResult]) -> str:
    """Summarize the drills from which the job recovered. Return an empty string for fewer than two results."""
    from statistics import median

    recovered = [r for r in results if r.recovered]
    if len(results) < 2 or not recovered:
        return ""
    parts = []
    for label, values in (
        ("detected", [r.detect_seconds for r in recovered if r.detect_seconds is not None]),
        ("recovered", [r.recover_seconds for r in recovered if r.recover_seconds is not None]),
    ):
        if values:
            parts.append(f"{label} in {median(values):.2f} s")
    lost = [r.lost_steps for r in recovered if r.lost_steps is not None]
    parts += [f"lost steps {median(lost):g}"] if lost else []
    return f"median of {len(recovered)}: {', '.join(parts)}" + (
        f"; {len(results) - len(recovered)} not recovered" if len(recovered) < len(results) else ""
    )


def _format_row(result: DrillResult) -> tuple[str, ...]:
    from disttrain.cli.render.formatting import NONE

    cause = " ".join((result.cause or "").split())
    recovered = format_seconds(result.recover_seconds) if result.recovered else "no"
    return (
        result.fault,
        result.where,
        str(result.step),
        result.failure_class or NONE,
        format_seconds(result.detect_seconds),
        recovered,
        result.source or NONE,
        NONE if result.lost_steps is None else str(result.lost_steps),
        cause if len(cause) <= MAX_CAUSE else cause[: MAX_CAUSE - 1] + "…",
    )


def format_seconds(value: float | None) -> str:
    """Format a duration that may be unknown."""
    from disttrain.cli.render.formatting import NONE

    return NONE if value is None else f"{value:.2f} s"


def _validate(drill_options: DrillOptions) -> None:
    """Reject contradictory options before the user is asked to confirm."""
    from disttrain.sdk.drill.state import POD_FAULTS
    from disttrain.sdk.errors import BadInput
    from disttrain_contract.drill import RANK_FAULTS

    if drill_options.rank is not None and drill_options.fault not in RANK_FAULTS:
        raise BadInput(f"{drill_options.fault} does not target a rank; remove --rank")
    if drill_options.worker is not None and drill_options.fault not in RANK_FAULTS | POD_FAULTS:
        raise BadInput(f"{drill_options.fault} does not target a worker; remove --worker")
    if drill_options.rank is not None and drill_options.worker is not None:
        raise BadInput("--rank already determines the worker; remove --worker")


def _confirm(question: str) -> None:
    from disttrain.sdk.errors import BadInput

    if not sys.stdin.isatty():
        raise BadInput("a drill disrupts the job, and there is no terminal to confirm it", hint="pass --yes to confirm")
    typer.confirm(question, abort=True)
