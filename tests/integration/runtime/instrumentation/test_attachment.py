"""Tests how the instrumentation gets into the processes of a command, and which of them becomes the rank."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_contract.messages import decode_rank_message
from disttrain_runtime import instrumentation
from disttrain_runtime.rank.heartbeat import HeartbeatPage

CONNECTS = """
import os, subprocess, sys
from disttrain_runtime.rank import features
from disttrain_runtime.rank.connection import connect
child = [sys.executable, "-c", "from disttrain_runtime.rank.connection import connect; print(connect())"]
print(connect() is connect() is not None, flush=True)
subprocess.run(child, close_fds=False)
if os.fork() == 0:
    print(connect(), flush=True)
    features.switch_off(features.Feature.SEEDS, "no reason")
    os._exit(0)
os.wait()
for _ in range(2):
    with features.guard(features.Feature.STEP_TIMING):
        1 / 0
"""


def run(code: str, folder: Path, variables: dict[str, str] | None = None, fds: tuple[int, ...] = ()) -> tuple[str, str]:
    runtime = Path(instrumentation.SITE_DIRECTORY).parents[2]
    path = os.pathsep.join([instrumentation.SITE_DIRECTORY, str(folder), str(runtime)])
    environment = {**os.environ, "PYTHONPATH": path, env.INSTRUMENTATION: "Full", **(variables or {})}
    command = [sys.executable, "-c", code]
    result = subprocess.run(command, env=environment, cwd="/", capture_output=True, text=True, check=True, pass_fds=fds)
    return result.stdout, result.stderr


def test_names_match_contract() -> None:
    assert instrumentation.LEVEL_VARIABLE == env.INSTRUMENTATION
    assert instrumentation.OBSERVE_LEVEL == env.InstrumentationLevel.OBSERVE


def test_sitecustomize_of_image_still_runs(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("NAME = 'of the image'")
    code = "import sys, sitecustomize; print(sitecustomize.NAME, 'torch' in sys.modules, len(sys.meta_path) > 3)"
    assert run(code, tmp_path) == ("of the image False True\n", "")


@pytest.mark.suppresses("attaching to library is off: ZeroDivisionError")
def test_hook_runs_after_import_and_cannot_break_it(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text("VALUE = 7")
    code = (
        "import importlib.util\n"
        "from disttrain_runtime.rank.import_hooks import when_imported\n"
        "when_imported('library', lambda module: 1 / 0)\n"
        "when_imported('library', lambda module: print('first', module.VALUE))\n"
        "print(importlib.util.find_spec('library') is not None)\n"
        "import library\n"
        "when_imported('library', lambda module: print('second', type(module.__loader__).__name__))\n"
    )
    output, errors = run(code, tmp_path)
    assert output == "True\nfirst 7\nsecond SourceFileLoader\n"
    assert "attaching to library is off: ZeroDivisionError" in errors


@pytest.mark.suppresses("step timing is off: ZeroDivisionError")
def test_only_one_process_is_rank_and_reports_features_off(tmp_path: Path) -> None:
    page, (agent, rank) = HeartbeatPage(), socket.socketpair()
    variables = {
        env.HEARTBEAT_FILE: page.path,
        env.REPORT_FD: str(rank.fileno()),
        env.REPORT_INODE: str(os.fstat(rank.fileno()).st_ino),
    }
    with agent, rank:
        for _ in range(2):  # The next program of a shell line takes the place of the first.
            output, errors = run(CONNECTS, tmp_path, variables, (rank.fileno(),))
            assert output == "True\nNone\nNone\n" and errors.count("step timing is off") == 1
            first, second = (decode_rank_message(line)[1] for line in agent.recv(1 << 16).splitlines())
            assert first.message == "" and second.message.startswith("step timing is off: ZeroDivisionError")
    page.close()


def test_observe_leaves_out_frameworks_and_trackers(tmp_path: Path) -> None:
    code = (
        "import os\n"
        "from disttrain_runtime import instrumentation\n"
        f"os.environ['{env.INSTRUMENTATION}'] = os.environ['LEVEL']\n"
        "instrumentation.when_imported = lambda trigger, attach: print(attach.args[0].module.split('.')[-1])\n"
        "instrumentation.install()\n"
    )
    full, observed = (
        set(run(code, tmp_path, {env.INSTRUMENTATION: "", "LEVEL": level})[0].split()) for level in ("Full", "Observe")
    )
    assert full - observed == {"calls", "transformers", "lightning", "mlflow", "wandb", "tensorboard"}
