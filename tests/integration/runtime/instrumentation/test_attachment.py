"""Tests how the instrumentation gets into the processes of a command, and which of them becomes the rank."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_contract.exits import ExitCode
from disttrain_contract.features import DISABLE_VARIABLE, Feature, Switch
from disttrain_contract.rank_protocol import decode_rank_message
from disttrain_runtime import instrumentation
from disttrain_runtime.instrumentation import launch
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

CHANGES = """
import os, sys, types
import numpy.random, queue, random, runpy, safetensors.torch, shutil, torch, torch._dynamo, torch.distributed.launcher
from torch.distributed import _functional_collectives
from disttrain_runtime import instrumentation
from disttrain_runtime.rank import script_files, step_timer
from disttrain_runtime.recovery import session
from disttrain_runtime.system import patching
from disttrain_runtime.torch_compat.data import hook_iterators

def list_functions():
    modules = [m for name, m in sys.modules.items() if type(m) is types.ModuleType and not name.startswith("disttrain")]
    classes = [value for m in modules for value in vars(m).values() if issubclass(type(value), type)]
    owners = modules + [cls for cls in classes if not str(cls.__module__).startswith("disttrain")]
    return {(id(owner), name): (owner, value) for owner in owners for name, value in vars(owner).items()
            if callable(value) or issubclass(type(value), classmethod)}

before = list_functions()
owners = {owner for owner, _ in before} - {id(sys.modules["__main__"])}
os.environ["DISTTRAIN_INSTRUMENTATION"] = "Full"
instrumentation.install(command=["python", "train.py"])
script_files.current.begin(0, print, call_id=1, is_restored=False)
step_timer.TIMER.start(torch.device("cpu"))
if "disttrain_runtime.integrations.loops.attach" in sys.modules:
    hook_iterators(lambda *_: None)
declared = {id(each._value) for stack in patching._stacks.values() for each in stack}
for key, (owner, value) in list_functions().items():
    if key[0] in owners and value is not before.get(key, (None, None))[1]:
        print("declared" if id(value) in declared else "undeclared", f"{owner.__name__}.{key[1]}")
"""

COUNTS_HOOKS = """
import dataclasses, os, sys
hooks = []
sys.addaudithook(lambda event, _: event == "sys.addaudithook" and hooks.append(event))
import torch
from disttrain_runtime.rank.connection import SCRIPT, connect
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
for integration in ("Trainer", "Lightning", "Loop", "Script"):
    if os.fork() == 0:
        if integration != "Script":
            connect().take_over(dataclasses.replace(SCRIPT, integration=integration))
        before = len(hooks)
        for _ in range(3):
            optimizer.step()
        print(integration, before, len(hooks), flush=True)
        os._exit(0)
    os.wait()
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


@pytest.mark.torch
def test_saves_need_no_audit_hook(tmp_path: Path) -> None:
    page = HeartbeatPage()
    variables = {
        env.HEARTBEAT_FILE: page.path,
        env.REPORT_PIPE: os.devnull,
        env.JOB_DIR: str(tmp_path),
        env.RUN: '{"command": ["python"]}',
    }
    output, _ = run(COUNTS_HOOKS, tmp_path, variables)
    page.close()
    assert output.splitlines() == ["Trainer 0 0", "Lightning 0 0", "Loop 0 0", "Script 0 0"]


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
    assert full - observed == {"watcher", "transformers", "lightning", "script_group", "mlflow", "wandb", "tensorboard"}


def list_changes(folder: Path, disabled: str) -> dict[str, str]:
    variables = {env.INSTRUMENTATION: "", env.RESUME_LOOPS: "1", "LOCAL_RANK": "0", launch.SOCKET_VARIABLE: "none"}
    output, errors = run(CHANGES, folder, variables | {DISABLE_VARIABLE: disabled, env.JOB_DIR: str(folder)})
    assert " is off" not in errors
    return {name: kind for kind, name in map(str.split, output.splitlines())}


@pytest.mark.torch
def test_each_changed_function_is_declared(tmp_path: Path) -> None:
    changes = list_changes(tmp_path, "")
    assert {"torch.save", "os.rename", "Queue.get", "random.seed", "Work.wait", "DataLoader.__iter__"} <= changes.keys()
    assert [name for name, kind in changes.items() if kind != "declared"] == []


@pytest.mark.torch
def test_no_function_changes_with_all_features_off(tmp_path: Path) -> None:
    assert list_changes(tmp_path, ",".join(each for each in Feature if each.switch is not Switch.NONE)) == {}


def test_status_names_the_loss(tmp_path: Path) -> None:
    code = (
        "from disttrain_runtime.rank.features import describe_features_off; print(*describe_features_off(), sep='\\n')"
    )
    lines = run(code, tmp_path, {DISABLE_VARIABLE: "recovery"})[0].splitlines()
    assert lines[0] == "DISTTRAIN_DISABLE switches off recovery, early-fetch, trainer, lightning, loops"
    assert lines[-1] == f"without trainer, lightning, loops: {Feature.LOOPS.loss}"


def test_unknown_feature_ends_process(tmp_path: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError) as raised:
        run("print('started')", tmp_path, {DISABLE_VARIABLE: "seed"})
    assert (raised.value.returncode, raised.value.stdout) == (ExitCode.USER_ERROR, "")
    assert "DISTTRAIN_DISABLE names 'seed', which is not a feature" in raised.value.stderr


def test_hook_waits_for_executing_module(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(
        "from disttrain_runtime.rank.import_hooks import when_imported\n"
        "for _ in range(2):\n"
        "    when_imported('library', lambda module: print(module.VALUE, type(module.__spec__).__name__))\n"
        "VALUE = 7\n"
    )
    assert run("import library", tmp_path) == ("7 ModuleSpec\n" * 2, "")


@pytest.mark.torch
@pytest.mark.parametrize("first", ["import safetensors.torch", "from disttrain_runtime import register_state"])
def test_another_module_may_import_torch_first(tmp_path: Path, first: str) -> None:
    code = (
        f"{first}\n"
        "import sys, safetensors.torch\n"
        "print('disttrain_runtime.integrations.loops.attach' in sys.modules)\n"
        "print(safetensors.torch.serialize_file is not safetensors.serialize_file)\n"
    )
    assert run(code, tmp_path, {env.RESUME_LOOPS: "1", "LOCAL_RANK": "0"}) == ("True\nTrue\n", "")


@pytest.mark.torch
def test_destructor_removes_file_at_exit(tmp_path: Path) -> None:
    code = (
        "import os, torch\n"
        "from disttrain_runtime.rank import script_files\n"
        "class Scratch:\n"
        f"    def __del__(self, remove=os.remove): remove('{tmp_path}/scratch.bin')\n"
        "script_files.current.begin(0, print, call_id=1, is_restored=False)\n"
        f"open('{tmp_path}/scratch.bin', 'w').close()\n"
        "scratch = Scratch()\n"
    )
    assert run(code, tmp_path, {env.JOB_DIR: str(tmp_path)}) == ("", "") and not (tmp_path / "scratch.bin").exists()
