"""Tests that the agent and the rank both recognize an outage inside another error, with real tracebacks."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from support.harness.local_run import build_environment

PROGRAM = """
import asyncio, concurrent.futures, multiprocessing, socket, sys, traceback
from disttrain_runtime.errors import classify_failure

multiprocessing.set_start_method("fork")

def request():
    socket.create_connection(("127.0.0.1", 9))

def bug():
    return (1
        + int("connection refused"[0]))

def wrap(function):
    try:
        function()
    except Exception as error:
        raise RuntimeError("no score\\nfor this sample") from error

def group(*functions):
    async def call(function):
        function()
    async def main():
        async with asyncio.TaskGroup() as tasks:
            for function in functions:
                tasks.create_task(call(function))
    asyncio.run(main())

def load(function):
    from torch.utils.data import DataLoader
    list(DataLoader([0], num_workers=1, collate_fn=lambda _: function()))

try:
    exec(sys.argv[1])
except Exception as error:
    print(classify_failure(error).failure_class)
    raise
"""
TORCHRUN_SUMMARY = """Traceback (most recent call last):
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
Root Cause (first observed failure):
  rank      : 0 (local_rank: 0)
  exitcode  : 1 (pid: 7)
"""
WITH_TORCH = [pytest.mark.torch]


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("wrap(lambda: wrap(request))", "Outage"),
        ("try: request()\nexcept OSError: raise KeyError('score')", "Outage"),
        ("raise KeyError('score') from ConnectionRefusedError()", "Outage"),
        ("group(lambda: wrap(request), bug)", "Outage"),
        ("wrap(lambda: group(request, bug))", "Outage"),
        ("raise ExceptionGroup('a', [ExceptionGroup('b', [ConnectionRefusedError()]), KeyError()])", "Outage"),
        ("with concurrent.futures.ProcessPoolExecutor(1) as pool: pool.submit(wrap, request).result()", "Outage"),
        pytest.param("wrap(lambda: load(lambda: wrap(request)))", "Outage", marks=WITH_TORCH),
        pytest.param("load(lambda: wrap(lambda: group(request, bug)))", "Outage", marks=WITH_TORCH),
        ("wrap(lambda: open('/dev/full', 'wb', 0).write(b'x'))", "Storage"),
        ("wrap(bug)", "CodeError"),
        ("group(bug, bug)", "CodeError"),
        ("wrap(lambda: open('/no/such/file'))", "CodeError"),
        ("try: wrap(request)\nexcept Exception: traceback.print_exc()\nwrap(bug)", "CodeError"),
        ("try: group(request)\nexcept Exception: traceback.print_exc()\nbug()", "CodeError"),
    ],
)
def test_wrapped_error_has_class_of_its_cause(code: str, expected: str) -> None:
    command = [sys.executable, "-c", PROGRAM, code]
    result = subprocess.run(command, env=build_environment(), capture_output=True, text=True, check=False)
    assert result.stdout.strip() == expected, result.stderr
    prefixed = textwrap.indent(result.stderr, "[rank0]: ")
    bar = " 30%|###  | 3/10" if "Traceback" in prefixed.splitlines()[0] else ""  # It is removed only before a header.
    for stderr in (result.stderr, bar + prefixed, prefixed + TORCHRUN_SUMMARY):
        failure = classify_exit(RankExit(rank=0, local_rank=0, status=1, stderr=stderr))
        assert failure is not None and failure.failure_class == expected and failure.traceback, stderr
        assert ("ConnectionRefusedError" in failure.message) == (expected == "Outage")
