"""Tests pdb's connection in a real process without a terminal."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from disttrain.local.inspection import SocketPipe
from disttrain.sdk.errors import Unreachable
from disttrain.sdk.inspection import run_debugger
from disttrain_contract import env
from disttrain_contract.failures import NEVER_RETRIED
from disttrain_contract.rank_protocol import decode_rank_message
from disttrain_runtime.system.debugger_sockets import find_debuggers
from support.harness.local_run import build_environment

PROGRAM = """
import pdb, sys
from disttrain_runtime.instrumentation import debugger
debugger.install()
value = "hid" + "den"
{stop}
value += "!"
print("finished", len(value))
"""


@contextmanager
def start(stop: str = "breakpoint()") -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", PROGRAM.format(stop=stop)]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=build_environment({"RANK": "3"}), text=True, **streams) as process:
        try:
            yield process
        finally:
            process.kill()


def connect(process: subprocess.Popen[str]) -> SocketPipe:
    (debugger,) = find_debuggers([process.pid])
    assert debugger.rank == 3
    return SocketPipe(debugger.address)


def send_commands(process: subprocess.Popen[str], *commands: str) -> tuple[bool, str]:
    pending, shown = iter(commands), []
    with closing(connect(process)) as pipe:
        has_ended = run_debugger(pipe, lambda: next(pending, "").encode(), shown.append)
    return has_ended, "".join(shown)


@pytest.mark.parametrize("stop", ["breakpoint()", "pdb.set_trace()"])
def test_session_survives_its_clients(stop: str) -> None:
    with start(stop) as process:
        assert "rank 3 waits in the debugger" in process.stdout.readline()
        assert find_debuggers([1 << 30]) == ()
        has_ended, shown = send_commands(process, "print(value)")
        assert not has_ended and "hidden\n(Pdb) " in shown
        with closing(connect(process)) as stale:
            assert b"hidden" in stale.read(30)
            assert send_commands(process, "value = 'é'", "next", "continue")[0]
            with pytest.raises(Unreachable):
                stale.read(30)
        assert process.stdout.read() == "finished 2\n" and process.wait() == 0


def test_quit_fails_for_good(tmp_path, monkeypatch) -> None:
    (report := tmp_path / "report").touch()
    monkeypatch.setenv(env.REPORT_PIPE, str(report))
    with start() as process:
        process.stdout.readline()
        assert send_commands(process, "quit")[0]
        assert "ended with `quit`" in process.stdout.read() and process.wait() == 64
    assert decode_rank_message(report.read_bytes())[1].failure_class in NEVER_RETRIED


def test_quit_after_an_error_leaves_the_error() -> None:
    with start("try: 1 / 0\nexcept Exception: pdb.post_mortem(); raise") as process:
        process.stdout.readline()
        assert send_commands(process, "quit")[0]
        assert "ZeroDivisionError" in process.stdout.read() and process.wait() == 1


def test_forgotten_breakpoint_fails_for_good() -> None:
    with start("debugger.WAIT_SECONDS = 0.01; breakpoint()") as process:
        assert "Remove the breakpoint" in process.stdout.read() and process.wait() == 64


def test_own_input_is_kept() -> None:
    with start("import io; sys.stdin = io.StringIO('continue\\n'); breakpoint()") as process:
        assert "(Pdb) finished 7" in process.stdout.read()


def test_unattended_post_mortem_leaves_the_error() -> None:
    with start("debugger.WAIT_SECONDS = 0.01\ntry: 1 / 0\nexcept Exception: pdb.post_mortem(); raise") as process:
        assert "ZeroDivisionError" in process.stdout.read() and process.wait() == 1


@pytest.mark.parametrize(("ending", "code"), [("", 0), ("raise SystemExit(0)", 0), ("raise SystemExit(3)", 64)])
def test_program_under_pdb_ends_without_a_prompt_if_it_succeeds(ending: str, code: int, tmp_path) -> None:
    (script := tmp_path / "train.py").write_text(f"print('trained', flush=True)\n{ending}\n")
    arguments = ["pdb", "-c", "continue", str(script)]
    with start(f"debugger.WAIT_SECONDS = 0.01; sys.argv = {arguments}; raise SystemExit(pdb.main())") as process:
        output = process.stdout.read()
        assert (output.splitlines().count("trained"), process.wait()) == (1, code), output
