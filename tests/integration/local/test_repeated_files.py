"""A job that repeats steps ends with the files of one that does not, and its logs have every step."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, build_environment
from support.harness.script_job import write_earlier
from support.written_files import STEPS, assert_written_files, read_events

pytestmark = pytest.mark.torch
READ_WANDB = """
import pathlib, struct, sys
from wandb.proto.wandb_internal_pb2 import Record

for path in pathlib.Path(sys.argv[1]).glob("offline-*/*.wandb"):
    data = path.read_bytes()[7:]
    while data:
        end = 7 + struct.unpack_from("<H", data, 4)[0]
        record, data = Record.FromString(data[7:end]), data[end:]
        row = {item.key or item.nested_key[0]: item.value_json for item in record.history.item}
        if "row" in row:
            print(record.history.step.num, row["row"])
"""
SHARED_LOG = """
import os, signal, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters())
path = os.environ["DISTTRAIN_JOB_DIR"] + "/rows.txt"
with open(path, "a") as log:
    if dist.get_rank() == 1:  # Rank 0 is the first to look at the file.
        log.flush = lambda flush=log.flush: time.sleep(0.2) or flush()
    for step in range(12):
        optimizer.zero_grad()
        model(torch.ones(4)).sum().backward()
        if step == 10 and os.environ["DISTTRAIN_INCARNATION"] == "1":
            log.flush()
            os.kill(os.getpid(), signal.SIGKILL)
        log.write(f"{step}:{dist.get_rank()} ")
        optimizer.step()
dist.barrier()
with open(path) as log, open(f"seen-{dist.get_rank()}", "w") as result:
    result.write(log.read())
"""


def start(folder, client, faults, env=None, **spec):
    command = ["python", SCRIPTS / "file_writers.py", client]
    if client == "task":
        command, spec["entrypoint"] = [], "support.scripts.file_writers:build"
    elif client == "loop":
        spec["recovery"] = {"resumeLoops": True}
    spec = {"workers": 1, "checkpoint": {"async": False}, **spec}
    return LocalRun(folder, command, env={"FAULTS": faults, **(env or {})}, snapshot_steps=5, **spec)


def assert_files(run, restores):
    assert run.wait()["status"]["state"] == "Succeeded"
    found = re.findall(r"resuming at step (\d+)|restored from step (\d+)", run.log)
    assert [f"memory@{memory}" if memory else f"volume@{saved}" for memory, saved in found] == restores.split()
    assert_written_files(run.job_dir)


def test_buffered_log_of_several_ranks_has_each_row_once(tmp_path):
    write_earlier(tmp_path / "train.py", SHARED_LOG)
    with LocalRun(tmp_path, ["python", "train.py"], recovery={"resumeLoops": True}, snapshot_steps=4, **ONE_POD) as run:
        assert run.wait()["status"]["recovery"]["last"]["restoredStep"] == 8
    expected = sorted(f"{step}:{rank}" for step in range(12) for rank in range(2))
    assert sorted((tmp_path / "seen-0").read_text().split()) == expected


def test_new_pod(tmp_path):
    with start(tmp_path, "task", "pod@9", workers=2) as run:
        assert_files(run, "memory@5")


def test_offline_trackers_keep_their_rows(tmp_path):
    env = {
        "TRACKERS": "1",
        "PYTHONPATH": f"{ensure_overlay('trackers')}{os.pathsep}{build_environment()['PYTHONPATH']}",
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "MLFLOW_TRACKING_URI": (tmp_path / "mlruns").as_uri(),
        "WANDB_ERROR_REPORTING": "false",
    }
    with start(tmp_path, "loop", "kill@11", env) as run:
        assert_files(run, "memory@10")
    assert sorted(set(read_events(run.job_dir / "out/events"))) == STEPS
    (metric,) = tmp_path.glob("mlruns/*/*/metrics/row")
    assert {int(line.split()[2]) for line in metric.read_text().splitlines()} == set(STEPS)
    command = [sys.executable, "-c", READ_WANDB, run.job_dir / "out/wandb"]
    rows = subprocess.check_output(command, env=build_environment(env), text=True)
    assert set(rows.splitlines()) == {f"{step - 1} {step}" for step in STEPS}
