"""Lets pdb take its commands from `disttrain debug`, because a rank has no terminal.

This covers `breakpoint()` and everything else that creates a `pdb.Pdb`. A debugger keeps its own streams if the program
has chosen them, or has replaced its standard input. The session reaches neither the logs nor the status.
"""

from __future__ import annotations

import json
import os
import select
import shlex
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Any, NoReturn

from disttrain_contract import env
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.inspection import DEBUGGER_NOTICE, DebuggerOutput
from disttrain_runtime.instrumentation import records
from disttrain_runtime.system.debugger_sockets import accept_own_user, listen_for_debugger
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

WAIT_SECONDS = 8 * 60
"""How long a debugger waits without a client. It is below the ten minutes after which NCCL ends the waiting peers."""
MAX_TRANSCRIPT = 16 * 1024
"""The characters of the session so far that a new client gets."""

_PDB = Patch("pdb:Pdb.{__init__, run, set_continue, set_quit}", feature=Feature.DEBUGGER, scope=Scope.PROCESS)


class Console:
    """The input and output of one debugger. It listens only from a prompt until the program continues.

    A new client takes the place of the previous one, whose connection may have been lost without notice.

    Args:
        is_post_mortem: Returns whether the debugger examines an exception, and has not stopped at a breakpoint.
    """

    encoding = "utf-8"

    def __init__(self, is_post_mortem: Callable[[], bool]) -> None:
        self._is_post_mortem = is_post_mortem
        self._listener: socket.socket | None = None
        self._client: socket.socket | None = None
        self._received = b""
        self._unsent = ""
        self._transcript = ""

    def write(self, text: str) -> int:
        """Add text to the output, which is sent with the next prompt."""
        self._unsent += text
        return len(text)

    def flush(self) -> None:
        """Do nothing, because the client expects one message for each command."""

    def isatty(self) -> bool:
        """Return False."""
        return False

    def readline(self) -> str:
        """Send the output, and wait for a command. A breakpoint fails the job if no client comes in time."""
        if self._listener is None:
            self._listener = listen_for_debugger(records.get_rank())
            _print_message(
                f"rank {records.get_rank()} {DEBUGGER_NOTICE}. Connect within {WAIT_SECONDS // 60} minutes with "
                f"`disttrain debug {_get_target()}`"
            )
        text, self._unsent = self._unsent, ""
        self._transcript = (self._transcript + text)[-MAX_TRANSCRIPT:]
        self._send(DebuggerOutput(text=text))
        deadline = time.monotonic() + WAIT_SECONDS
        while b"\n" not in self._received:
            if self._client is not None:
                self._receive(self._listener, None)
                deadline = time.monotonic() + WAIT_SECONDS
            elif (seconds := deadline - time.monotonic()) > 0:
                self._receive(self._listener, seconds)
            elif self._is_post_mortem():
                return ""  # This ends the session. The program's own error decides whether the job is restarted.
            else:
                _fail_job(
                    f"rank {records.get_rank()} has waited at a breakpoint for {WAIT_SECONDS // 60} minutes, and has "
                    "no terminal. Remove the breakpoint, or connect with `disttrain debug` while it waits"
                )
        line, _, self._received = self._received.partition(b"\n")
        command = line.decode(errors="replace") + "\n"
        self._transcript += command
        return command

    def end_session(self) -> None:
        """Tell the client that the debugger has ended, and stop listening."""
        if self._listener is not None:
            self._listener.close()  # First, so that a client that looks for the next debugger does not find this one.
        self._send(DebuggerOutput(text=self._unsent, is_last=True))
        self._disconnect()
        self._listener, self._unsent, self._transcript = None, "", ""

    def _receive(self, listener: socket.socket, seconds: float | None) -> None:
        poller = select.poll()  # A rank may have more descriptors than `select` can handle.
        for each in filter(None, (listener, self._client)):
            poller.register(each, select.POLLIN)
        ready = {fd for fd, _ in poller.poll(seconds and 1000 * seconds)}
        if listener.fileno() in ready:
            if (client := accept_own_user(listener)) is not None:
                self._disconnect()
                self._client = client
                self._send(DebuggerOutput(text=self._transcript))
        elif ready and self._client is not None:
            data = b""
            with suppress(OSError):
                data = self._client.recv(64 * 1024)
            self._received += data
            if not data:
                self._disconnect()

    def _send(self, output: DebuggerOutput) -> None:
        if self._client is not None:
            try:
                self._client.sendall(json.dumps(asdict(output)).encode() + b"\n", socket.MSG_NOSIGNAL)
            except OSError:
                self._disconnect()

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client, self._received = None, b""


def install() -> None:
    """Patch pdb."""
    _PDB.install(_create_debugger, name="__init__")
    _PDB.install(_run_program, name="run")
    _PDB.install(_continue, name="set_continue")
    _PDB.install(_quit, name="set_quit")


def _create_debugger(initialize: Handler, debugger: Any, /, *args: Any, **kwargs: Any) -> None:
    initialize(debugger, *args, **kwargs)
    if debugger.use_rawinput and debugger.stdin is sys.stdin and _is_input_empty():
        debugger.stdin = debugger.stdout = Console(lambda: debugger.botframe is None)
        debugger.use_rawinput = False
        if getattr(debugger, "mode", None) == "inline":  # `quit` would ask on the standard input, and then exit.
            debugger.mode = None
        debugger.skip = {*(debugger.skip or ()), "disttrain_runtime.*"}  # `step` must not stop in our wrappers.


def _is_input_empty() -> bool:
    try:
        return os.path.samestat(os.fstat(sys.stdin.fileno()), os.stat(os.devnull))  # noqa: PTH116
    except (AttributeError, OSError, ValueError):  # The program has replaced it with an object of its own.
        return False


def _run_program(run: Handler, debugger: Any, /, *args: Any, **kwargs: Any) -> Any:
    """End `python -m pdb` after a successful run. It would restart the program, and wait at its first line."""
    if not isinstance(console := debugger.stdin, Console) or not debugger.mainpyfile:
        return run(debugger, *args, **kwargs)
    try:
        run(debugger, *args, **kwargs)
    except SystemExit as error:
        if error.code not in (None, 0):
            raise
    console.end_session()
    debugger._user_requested_quit = True
    return None


def _continue(set_continue: Handler, debugger: Any) -> None:
    set_continue(debugger)
    # With a breakpoint that was set in this session, the client waits for the next stop.
    if isinstance(console := debugger.stdin, Console) and not debugger.breaks:
        console.end_session()


def _quit(set_quit: Handler, debugger: Any) -> None:
    """End the job, which would otherwise restart and stop at the same breakpoint."""
    if isinstance(console := debugger.stdin, Console):
        console.end_session()
        if debugger.botframe is not None:  # A post-mortem session has none, and its program reports its own error.
            _fail_job(f"rank {records.get_rank()} was ended with `quit` in the debugger")
    set_quit(debugger)


def _fail_job(message: str) -> NoReturn:
    """Report through the agent's pipe, which also a loader's worker can open, and end this process."""
    from disttrain_contract.messages import Failure
    from disttrain_contract.rank_protocol import RankEvent, encode_rank_message

    _print_message(message)
    failure = Failure(
        rank=records.get_rank(),
        local_rank=int(os.environ.get("LOCAL_RANK", "0")),
        exit_code=ExitCode.USER_ERROR,
        failure_class=FailureClass.ENTRYPOINT,
        message=message,
    )
    with suppress(OSError):
        os.write(
            os.open(os.environ.get(env.REPORT_PIPE, ""), os.O_WRONLY), encode_rank_message(RankEvent.FAILURE, failure)
        )
    os._exit(failure.exit_code)


def _print_message(message: str) -> None:
    """Bypass `sys.stderr`, which the program may have redirected."""
    with suppress(OSError):
        os.write(2, f"disttrain: {message}\n".encode(errors="replace"))


def _get_target() -> str:
    """Return the arguments with which the CLI finds this job."""
    if os.environ.get(env.IMAGE) == env.LOCAL_IMAGE:
        return shlex.quote(os.environ.get(env.JOB_DIR, "OUTPUT_DIRECTORY"))
    return f"{os.environ.get(env.PREFIX + 'JOB')} -n {os.environ.get(env.PREFIX + 'NAMESPACE')}"
