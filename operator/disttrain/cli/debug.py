"""The `debug` command, which connects the terminal to a rank at a breakpoint. A local run does so by itself."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import local_target, options, session
from disttrain.cli.exits import CliExitCode
from disttrain.cli.stacks import format_ranks, open_access

if TYPE_CHECKING:
    from disttrain.sdk.inspection import WorkerAccess

Rank = Annotated[
    int | None,
    typer.Option(
        "--rank", metavar="RANK", min=0, help="Connect to this rank instead of the lowest.", show_default=False
    ),
]


def debug(
    name: local_target.Name,
    rank: Rank = None,
    local: local_target.Local = False,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Connect to pdb in a rank that has called breakpoint().

    `continue` resumes the rank and connects to the next one that waits, and `quit` fails the job. Ctrl-C and Ctrl-D
    leave the rank at its prompt. The other ranks wait meanwhile, until the timeout of their process group.
    """
    from disttrain.sdk.errors import BadInput

    access = open_access(name, local, kubeconfig, context, namespace)
    if not connect_debuggers(access, rank, _show, session.note):
        subject = "no rank"
        if rank is not None:
            subject = f"no rank {rank}"
        raise BadInput(
            f"{subject} of {name} waits at a breakpoint",
            hint=f"call breakpoint() in the script; `{session.prog()} stacks` shows where the ranks are",
        )
    return CliExitCode.SUCCEEDED


def connect_debuggers(
    access: WorkerAccess, rank: int | None, show: Callable[[str], None], note: Callable[[str], None]
) -> bool:
    """Connect standard input to each waiting debugger in turn, and return whether there was any."""
    from disttrain.sdk.errors import DisttrainError, Unreachable
    from disttrain.sdk.escape import escape_control_chars
    from disttrain.sdk.inspection import find_debuggers, run_debugger

    sessions: dict[int, int] = {}
    while True:
        try:
            waiting = [entry for entry in find_debuggers(access) if rank in (None, entry[1].rank)]
        except DisttrainError:
            if sessions:  # The job has ended after the last command.
                return True
            raise
        if not waiting:
            return bool(sessions)
        # A rank that stops in every step must not keep the others waiting.
        worker, debugger = min(waiting, key=lambda entry: sessions.get(entry[1].rank, 0))
        sessions[debugger.rank] = sessions.get(debugger.rank, 0) + 1
        note(f"connected to rank {debugger.rank} in {worker.name}")
        if others := sorted({other.rank for _, other in waiting} - {debugger.rank}):
            note(f"these ranks wait at a breakpoint too: {format_ranks(others)}")
        try:
            with closing(access.connect(worker, debugger.address)) as pipe:
                has_ended = run_debugger(pipe, _read_command, lambda text: show(escape_control_chars(text)))
        except Unreachable as error:
            error.hint = "the rank has ended, or another client has connected to its debugger"
            raise
        show("\n")
        if not has_ended:
            note(f"the input has ended, and rank {debugger.rank} still waits; `{session.prog()} debug` connects again")
            return True


def _show(text: str) -> None:
    print(text, end="", flush=True)


def _read_command() -> bytes:
    """Read without a buffer, whose lock a waiting thread would hold while the interpreter exits."""
    with open(0, "rb", buffering=0, closefd=False) as stream:
        return stream.readline()


def has_input() -> bool:
    """Return whether standard input may deliver commands. A background process that read its terminal would stop."""
    with suppress(OSError):
        if os.isatty(0):
            return os.tcgetpgrp(0) == os.getpgrp()
        return sys.stdin is not None and not os.path.samestat(os.fstat(0), os.stat(os.devnull))  # noqa: PTH116
    return False


class LocalPrompt:
    """Connects the standard input of `disttrain run --local` to the debuggers of its ranks, as torchrun would."""

    def __init__(self, access: WorkerAccess, show: Callable[[str], None], note: Callable[[str], None]) -> None:
        self._access = access
        self._show = show
        self._note = note
        self._is_wanted = threading.Event()
        self._thread: threading.Thread | None = None

    def connect(self) -> None:
        """Look for debuggers in the background, after any session that is in progress."""
        self._is_wanted.set()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="debugger", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        from disttrain.sdk.errors import DisttrainError

        while self._is_wanted.wait():
            self._is_wanted.clear()
            try:
                if has_input():
                    connect_debuggers(self._access, None, self._show, self._note)
            except (DisttrainError, OSError) as error:
                self._note(str(error))
