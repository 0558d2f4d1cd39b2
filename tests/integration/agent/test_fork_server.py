"""Tests that forked ranks behave like executed ones, and that ranks are executed whenever forking fails."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

from disttrain_runtime.agent.forkserver import client
from support.harness.subreaper import SupervisorHarness, children, count_descriptors, run_in_subprocess

DESCRIBE_PROCESS = """
import faulthandler, json, os, signal, sys
main = sys.modules["__main__"]
status = dict(line.split(":\\t") for line in open("/proc/self/status").read().splitlines() if ":\\t" in line)
print(json.dumps({
    "argv": sys.argv, "given": list(argv), "orig_argv": sys.orig_argv, "path": sys.path, "cwd": os.getcwd(),
    "main": [main.__spec__.name, main.__file__], "flags": str(sys.flags),
    "cmdline": open("/proc/self/cmdline").read().rstrip("\\0").split("\\0"),
    "leads": os.getpid() == os.getsid(0) == os.getpgid(0), "stdin": os.read(0, 1).decode(),
    "descriptors": len(os.listdir("/proc/self/fd")), "hash": hash("some text"), "fault": faulthandler.is_enabled(),
    "streams": [(s.line_buffering, s.write_through, s.encoding, s.errors, s.fileno())
                for s in (sys.stdout, sys.stderr)],
    "signals": [status[name] for name in ("SigBlk", "SigIgn", "SigCgt")], "threads": status["Threads"],
    "environment": {k: v for k, v in os.environ.items() if not k.startswith("DISTTRAIN_REPORT_")},
    "really": sorted(os.popen("env").read().split()) != [],
}))
"""


async def describe_rank(harness: SupervisorHarness) -> dict[str, object]:
    assert await harness.run(DESCRIBE_PROCESS, arguments=("-7",)) == 0, harness.lines
    harness.supervisor.close()
    found: dict[str, object] = json.loads(harness.lines[0][0])
    return found


@run_in_subprocess
async def test_forked_rank_matches_executed_rank() -> None:
    forking = await SupervisorHarness().ready()
    forked = await describe_rank(forking)
    assert forking.server_pid and not forking.has_logged("executed")
    executed = await describe_rank(SupervisorHarness(use_fork_server=False))
    assert forked == executed
    assert forked["given"] == ["-7"] and forked["leads"] and forked["descriptors"] == 5


@run_in_subprocess
async def test_forked_rank_is_child_with_exit_status() -> None:
    harness = await SupervisorHarness().ready()
    assert await harness.run("import os; print(os.getppid())") == 0
    assert harness.lines[0] == [str(os.getpid())]
    assert await harness.run("", DISTTRAIN_CODE="7") == 7
    assert await harness.run("raise SystemExit(5)") == 5
    assert await harness.run("import os; os.kill(os.getpid(), 9)", 1) == -signal.SIGKILL
    assert await harness.run("import ctypes; ctypes.string_at(0)", 2) == -signal.SIGSEGV
    assert harness.lines[2][0] == "Fatal Python error: Segmentation fault"
    assert await harness.run("raise ValueError('no')", 3) == 1
    assert harness.lines[3][0] == "Traceback (most recent call last):" and harness.lines[3][-1] == "ValueError: no"
    assert not harness.has_logged("executed")


@run_in_subprocess
async def test_report_socket_is_passed() -> None:
    harness = await SupervisorHarness().ready()
    program = "import os, stat; fd = int(os.environ['DISTTRAIN_REPORT_FD']); print(stat.S_ISSOCK(os.fstat(fd).st_mode))"
    await harness.run(program)
    assert harness.lines[0] == ["True"]


@run_in_subprocess
async def test_kill_includes_children() -> None:
    harness = await SupervisorHarness().ready()
    harness.start("import signal, subprocess; print(subprocess.Popen(['sleep', '100']).pid); signal.pause()")
    await harness.until(lambda: harness.lines)
    harness.supervisor.kill()
    await harness.until(lambda: harness.ended)
    assert harness.ended == {0: -signal.SIGKILL}
    await harness.until(lambda: children() == [harness.server_pid])


def read_children(server_pid: int) -> str:
    """Return the server's children. It has none once it has closed a request and reaped the intermediate process."""
    return Path(f"/proc/{server_pid}/task/{server_pid}/children").read_text()


@run_in_subprocess
async def test_restarts_leak_nothing() -> None:
    harness = await SupervisorHarness().ready()
    server_pid = harness.server_pid
    await harness.run("")
    await harness.until(lambda: not read_children(server_pid))
    before = (
        count_descriptors(),
        count_descriptors(server_pid),
        Path(f"/proc/{server_pid}/statm").read_text().split()[1],
    )
    for _ in range(200):
        assert await harness.run("import os; os.write(1, b'x')") == 0
    await harness.until(lambda: not read_children(server_pid))
    assert (count_descriptors(), count_descriptors(server_pid)) == before[:2]
    assert children() == [server_pid] == [harness.server_pid]
    grown = int(Path(f"/proc/{server_pid}/statm").read_text().split()[1]) - int(before[2])
    assert grown < 256, f"the server grew by {grown} pages"


@run_in_subprocess
async def test_kill_orphans_spares_fork_server() -> None:
    harness = await SupervisorHarness().ready()
    program = (  # The rank waits until its child has left the process group, which is killed with the rank.
        "import os, time\nreading, writing = os.pipe()\n"
        "if os.fork() == 0: os.setsid(); os.write(writing, b'.'); time.sleep(100)\n"
        "os.read(reading, 1)"
    )
    assert await harness.run(program) == 0
    await harness.until(lambda: len(children()) == 2)
    harness.supervisor.kill_orphans()
    await harness.until(lambda: children() == [harness.server_pid])
    assert await harness.run("") == 0 and not harness.has_logged("executed")


@run_in_subprocess
async def test_killed_server_is_replaced() -> None:
    harness = await SupervisorHarness().ready()
    first = harness.server_pid
    os.kill(first, signal.SIGKILL)
    await harness.until(lambda: harness.has_logged("the fork server exited with status -9; starting a new one"))
    await harness.ready()
    assert harness.server_pid != first and harness.kills == 1
    assert await harness.run("") == 0 and not harness.has_logged("executed")


@run_in_subprocess
async def test_rank_is_executed_while_server_restarts() -> None:
    harness = await SupervisorHarness().ready()
    os.kill(harness.server_pid, signal.SIGKILL)  # The next request is made before the exit is noticed.
    assert await harness.run("") == 0
    assert harness.has_logged("did not fork rank 0") and harness.has_logged("executed instead")
    await harness.ready()
    assert await harness.run("") == 0
    assert len([line for line in harness.log if "executed" in line]) == 1


@run_in_subprocess
async def test_hung_server_times_out() -> None:
    harness = await SupervisorHarness().ready()
    os.kill(hung := harness.server_pid, signal.SIGSTOP)
    assert await harness.run("print('once')") == 0
    assert harness.has_logged("did not fork rank 0: timed out; it is executed instead")
    await harness.until(lambda: hung not in children())
    await harness.ready()
    assert harness.lines[0] == ["once"] and harness.kills == 0, "the agent's own kill is not reported"


@run_in_subprocess
async def test_ranks_start_during_fork_server_back_off() -> None:
    client.RETRY_SECONDS = (0.0, 0.0, 0.0, 300.0)
    harness = await SupervisorHarness().ready()
    for _ in range(4):
        os.kill(harness.server_pid, signal.SIGTERM)
        ended = harness.server_pid
        await harness.until(lambda ended=ended: harness.fork_server and harness.fork_server.pid != ended)
        await harness.ready()
    assert (
        harness.fork_server
        and harness.fork_server.pid is None
        and harness.has_logged("status -15; ranks will be executed")
    )
    assert harness.has_logged("starting a new fork server in 300 s")
    assert await harness.run("") == 0 and children() == []


@run_in_subprocess
async def test_failed_import_falls_back_to_exec() -> None:
    harness = await SupervisorHarness(WHEN_IMPORTED="raise OSError('no such library')").ready()
    await harness.until(lambda: harness.has_logged("ranks will be executed"))
    assert harness.has_logged("while importing: OSError: no such library")
    assert await harness.run("") == 1 and harness.lines[0][-1] == "OSError: no such library"
    assert children() == [] and harness.kills == 0


@run_in_subprocess
async def test_multithreaded_server_refuses_to_fork() -> None:
    harness = await SupervisorHarness(
        WHEN_IMPORTED="import threading, time; threading.Thread(target=time.sleep, args=(1,)).start()"
    ).ready()
    await harness.until(lambda: harness.has_logged("ranks will be executed"))
    assert harness.has_logged("cannot fork: the imports started additional threads")
    assert await harness.run("print(1)") == 0 and harness.lines[0] == ["1"]


@run_in_subprocess
async def test_gc_is_disabled_only_during_import() -> None:
    harness = await SupervisorHarness(WHEN_IMPORTED="import gc; print('collects:', gc.isenabled())").ready()
    assert await harness.run("import gc; print(gc.isenabled(), gc.get_freeze_count() > 0)") == 0
    await harness.until(lambda: harness.has_logged("collects:"))
    assert harness.has_logged("collects: False") and harness.lines[0] == ["True True"]


@run_in_subprocess
async def test_different_environment_falls_back_to_exec() -> None:
    """Libraries read such variables at load time."""
    harness = await SupervisorHarness(OMP_NUM_THREADS="1").ready()
    assert await harness.run("import os; print(os.environ['OMP_NUM_THREADS'])", OMP_NUM_THREADS="2") == 0
    assert harness.lines[0] == ["2"] and harness.has_logged("its environment differs")


@run_in_subprocess
async def test_large_environment() -> None:
    """Kubernetes sets seven variables in every pod for every Service."""
    many = {f"SERVICE_{i}": "x" * 1000 for i in range(1000)}
    harness = await SupervisorHarness(**many).ready()
    assert await harness.run("import os; print(sum(map(len, os.environ.values())) > 1_000_000)") == 0
    assert harness.lines[0] == ["True"] and not harness.has_logged("executed")


@run_in_subprocess
async def test_close_stops_server() -> None:
    harness = await SupervisorHarness().ready()
    assert harness.fork_server
    harness.fork_server.close()
    await harness.until(lambda: children() == [])
    assert harness.log[1:] == [], "no new server is started"


PRINT_NAME = "print(open('/proc/self/comm').read(), end='')"


@run_in_subprocess
async def test_process_names() -> None:
    harness = await SupervisorHarness().ready()
    assert Path(f"/proc/{harness.server_pid}/comm").read_text() == "fork-server\n"
    await harness.run(PRINT_NAME, 12)
    assert harness.lines == {12: ["rank-12"]} and not harness.has_logged("executed")
