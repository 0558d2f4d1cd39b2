"""The `stacks` command, which shows where the ranks of a running job are, or where they spend their time."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import local_target, options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from disttrain.sdk.inspection import StackGroup, WorkerAccess
    from disttrain_contract.inspection import Frame

PROFILE_ROWS = 20

Seconds = Annotated[
    float,
    typer.Option(
        "--seconds",
        metavar="SECONDS",
        help="Sample for this long, and show the share of each line.",
        show_default=False,
    ),
]


def stacks(
    name: local_target.Name,
    seconds: Seconds = 0.0,
    local: local_target.Local = False,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Show where the ranks of a running job are.

    Equal Python stacks are shown once, and the rarest comes first. Training continues meanwhile. The exit code is 1 if
    no stack could be read.
    """
    from disttrain.sdk.escape import escape_control_chars
    from disttrain.sdk.inspection import read_stacks

    result = read_stacks(open_access(name, local, kubeconfig, context, namespace), seconds)
    if seconds:
        _print_profile(result.groups)
    elif result.groups:
        print(escape_control_chars("\n\n".join(map(_format_stack, result.groups))))
    for subject, problem in result.problems.items():
        session.note(f"{subject}: {problem}")
    if result.groups:
        return CliExitCode.SUCCEEDED
    if not result.problems:
        session.note("no rank is running at the moment")
    return CliExitCode.FAILED


def open_access(
    name: str, is_local: bool, kubeconfig: str | None, context: str | None, namespace: str | None
) -> WorkerAccess:
    """Return the access to the workers of a local run or of a job on the cluster."""
    if (output_dir := local_target.find_local_run(name, is_local, kubeconfig, context, namespace)) is None:
        return session.client(kubeconfig, context, namespace).open_workers(name)
    from disttrain.local.inspection import LocalAccess

    return LocalAccess(output_dir)


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ascending ranks as `--rank` takes them, as in `0,3-5`."""
    parts = []
    for _, run in groupby(enumerate(ranks), key=lambda entry: entry[1] - entry[0]):
        first, *others = (rank for _, rank in run)
        if others:
            parts.append(f"{first}-{others[-1]}")
        else:
            parts.append(str(first))
    return ",".join(parts)


def _format_stack(group: StackGroup) -> str:
    subject = f"Rank {group.ranks[0]}"
    if len(group.ranks) > 1:
        subject = f"{len(group.ranks)} ranks: {format_ranks(group.ranks)}"
    frames = (f'  File "{frame.file}", line {frame.line}, in {frame.function}' for frame in group.frames)
    return "\n".join([f"{subject} (most recent call last)", *frames])


def _format_frame(frame: Frame) -> str:
    from disttrain.sdk.escape import escape_control_chars

    return escape_control_chars(f"{'/'.join(frame.file.split('/')[-2:])}:{frame.line} in {frame.function}")


def _print_profile(groups: Sequence[StackGroup]) -> None:
    from rich.table import Table
    from rich.text import Text

    if not groups:
        return
    grid = Table(box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim")
    for column in ("TIME", "RANKS", "LINE", "INSIDE"):
        grid.add_column(column, no_wrap=True)
    for group in groups[:PROFILE_ROWS]:
        cells = f"{group.share:.1%}", format_ranks(group.ranks), *map(_format_frame, group.frames[:2])
        grid.add_row(*map(Text, cells))
    if others := groups[PROFILE_ROWS:]:
        grid.add_row(f"{sum(group.share for group in others):.1%}", "", f"{len(others)} more")
    session.show(session.out(), grid)
