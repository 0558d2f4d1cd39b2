"""The arithmetic, the stored parts and the slow volume of the benchmarks without faults."""

import argparse
import os
import shutil
import subprocess
import sys
from itertools import accumulate

import pytest

from benchmarks.overhead import checkpoint_cost, volume, whole_job
from benchmarks.overhead.jobs import CLIENTS, describe_checkpoints
from benchmarks.recovery.step_log import StepRecord
from benchmarks.scripts import parts


def build_pair(client, seconds, update=0.1):
    baseline = {"seconds": 100, "update_seconds": 0.1}
    ours = {"seconds": seconds, "update_seconds": update}
    return {"client": client, "steps": 100, "disttrain": ours, "torchrun": baseline}


def test_checkpoint_costs_its_pause_and_its_slower_steps():
    seconds = [1, 1] + [1, 3, 1, 2, 1] + [1] * 7 + [2, 1, 1, 1, 1] + [1] * 5
    written = [0, 1] + [0, 0, 0, 5, 5] + [0] * 7 + [0, 0, 0, 4, 4] + [2, 0, 0, 0, 0]
    rows = enumerate(zip(accumulate(seconds), accumulate(written), strict=True), 1)
    steps = [StepRecord(step, 0, 2, 1, at * 10**9, "-", (count,)) for step, (at, count) in rows]
    assert describe_checkpoints(steps, 5, 3) == {"added_seconds": [3, 1], "bytes": [10, 6]}


@pytest.mark.parametrize(("written", "is_met"), [(10**6, True), (10**5, False)], ids=["in time", "late"])
def test_worst_client_is_compared_with_async_save(written, is_met):
    results = {client: {"added_seconds": [9, 0.1, 0.1], "bytes": [written]} for client in CLIENTS}
    results["trainer"]["added_seconds"] = [0.2]
    assert checkpoint_cost.summarize(results, 1) is None
    results["async-save"] = {"added_seconds": [0.4], "bytes": [10**6]}
    result = checkpoint_cost.summarize(results, 1)
    assert (result.value, result.ours, result.met) == (0.5, "0.20 s (trainer)", is_met)


def test_long_pairs_count_only_for_the_worst_client():
    results = {name: build_pair(client, 105) for name, client in whole_job.SHORT_PAIRS.items()}
    results["short-loop"] = build_pair("loop", 120, update=0.3)  # Only the machine was slower.
    results["short-task"] = build_pair("task", 110)
    assert whole_job.choose_client(results) == "task"
    assert whole_job.summarize(results) is None
    results |= {"long-1": build_pair("loop", 100), "long-2": build_pair("task", 102)}
    result = whole_job.summarize(results)
    assert (result.value, result.n, result.met) == (1.02, 1, False)


def test_long_pairs_need_the_short_ones():
    with pytest.raises(SystemExit, match="run short-trainer, short-lightning, short-task first"):
        whole_job.choose_client({"short-loop": build_pair("loop", 100)})


def test_measurement_continues_only_with_the_same_settings(tmp_path, monkeypatch):
    monkeypatch.setattr(parts, "BUILD", tmp_path)

    def load(size, resume):
        options = argparse.Namespace(resume=resume, only=None)
        return parts.StoredParts("trial", {"size": size}, options, is_full_run=False)

    load(1, resume=False).store("a", {"seconds": 3})
    assert load(1, resume=True).select("ab") == ["b"]
    assert load(2, resume=True).results == load(1, resume=False).results == {}


@pytest.mark.skipif(shutil.which("gcc") is None, reason="needs gcc")
def test_volume_counts_only_its_own_writes(tmp_path):
    volume.get_volume(tmp_path).mkdir()
    program = "import shutil; open('other', 'wb').write(bytes(50_000)); shutil.copy('other', 'job/copy')\n"
    program += "open('job/new', 'wb').write(bytes(20_000))"
    subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, env=os.environ | volume.limit_volume(tmp_path), check=True
    )
    assert volume.read_written_bytes(tmp_path) == volume.count_stored_bytes(tmp_path) == 70_000
