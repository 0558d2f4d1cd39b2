"""Which actions make a script's spare wait, and which rank it may become."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_contract.messages import Reconfigure, encode_reconfigure
from disttrain_runtime.agent.launch import RankSpec, build_script_spare_spec, can_replace
from support.cases import more

PROGRAM = """
import multiprocessing, os, pathlib, shutil, socket, sqlite3, subprocess, sys, tempfile
from disttrain_runtime.rank import spare
spare.install()
exec(sys.argv[1])
"""
HARMLESS = """
os.environ.copy(); list(os.environ.items()); multiprocessing.get_context("fork").Lock()
open("data").read(); open(os.devnull, "w"); os.makedirs("folder", exist_ok=True); socket.socket().bind(("", 0))
with tempfile.TemporaryDirectory() as folder: pathlib.Path(folder, "probe").write_text("")
"""


def run_spare(folder: Path, code: str, *, promote: bool) -> subprocess.CompletedProcess[str]:
    """Run `code` in a spare whose agent has promoted it or has gone, so that it ends wherever it would wait."""
    (folder / "data").write_text("kept")
    (folder / "folder").mkdir(exist_ok=True)
    agent, rank = socket.socketpair()
    with agent, rank:
        if promote:
            agent.sendall(encode_reconfigure(Reconfigure(incarnation=2, environment={"RANK": "1", "MASTER_PORT": "2"})))
        agent.close()
        variables = {env.SPARE: "1", env.REPORT_FD: str(rank.fileno()), "MASTER_PORT": "1"}
        return subprocess.run(
            [sys.executable, "-c", PROGRAM, code], cwd=folder, pass_fds=[rank.fileno()], capture_output=True, text=True,
            env={**os.environ, **variables, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}, check=False,
        )  # fmt: skip


@pytest.mark.parametrize(
    "action",
    [
        "open('data', 'w')",
        "shutil.rmtree('folder')",
        "socket.create_connection(('127.0.0.1', 9))",
        "subprocess.run(['true'])",
        "os.environ['MASTER_PORT']",
        "from multiprocessing.shared_memory import SharedMemory; SharedMemory('of-the-running-rank')",
        "import _multiprocessing; _multiprocessing.SemLock(1, 1, 1, '/not/valid', False)",
        *more(
            "os.replace('data', 'other')",
            "pathlib.Path('new').mkdir()",
            "tempfile.mkdtemp(dir='.')",
            "sqlite3.connect('new')",
            "multiprocessing.get_context('spawn').Process(target=print).start()",
            "import torch; torch.save(1, 'data')",
        ),
    ],
)
def test_spare_waits_before_side_effect(tmp_path: Path, action: str) -> None:
    result = run_spare(tmp_path, f"{HARMLESS}print('before', flush=True)\n{action}\nprint('after')", promote=False)
    assert (result.stdout, result.stderr) == ("before\n", "")
    assert sorted(os.listdir(tmp_path)) == ["data", "folder"] and (tmp_path / "data").read_text() == "kept"  # noqa: PTH208


def test_promoted_spare_continues_with_its_new_environment(tmp_path: Path) -> None:
    code = "port = dict(os.environ)['MASTER_PORT']; pathlib.Path('data').write_text(port); print(spare.is_waiting())"
    result = run_spare(tmp_path, code, promote=True)
    assert (tmp_path / "data").read_text() == "2" and result.stdout == "False\n"
    assert "waited before reading MASTER_PORT" in result.stderr


@pytest.mark.parametrize("action", ["os.environ.clear()", "open('data', 'w')"])
def test_saved_environment_does_not_undo_the_promotion(tmp_path: Path, action: str) -> None:
    code = f"old = os.environ.copy(); {action}; os.environ.update(old); print(os.environ['MASTER_PORT'])"
    assert run_spare(tmp_path, code, promote=True).stdout == "2\n"


def test_script_spare_replaces_only_its_own_position() -> None:
    position = {"RANK": "1", "WORLD_SIZE": "3", "MASTER_PORT": "1", "TORCHELASTIC_RESTART_COUNT": "0"}
    rank = RankSpec(1, 0, ("python", "train.py"), position)
    spare = build_script_spare_spec(rank)
    assert can_replace(spare, replace(rank, environment=position | {"MASTER_PORT": "7", env.INCARNATION: "7"}))
    assert not can_replace(spare, replace(rank, environment=position | {"RANK": "0"}))
    assert not can_replace(spare, replace(rank, environment=position | {"WORLD_SIZE": "2"}))
    assert not can_replace(spare, replace(rank, argv=(*rank.argv, "--port=7")))
