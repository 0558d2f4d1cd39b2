"""Tests how a rank avoids a volume that hangs."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_contract.stall import VOLUME_HANG_SECONDS
from disttrain_runtime.checkpoint.step_rows import StepRowWriter, get_history_path, send_row
from disttrain_runtime.instrumentation.files import logs
from disttrain_runtime.system.volume_state import PROBE_START, run_or_defer


def test_deferred_actions_run_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    probe = tmp_path / "probe"
    monkeypatch.setenv(env.VOLUME_PROBE_FILE, str(probe))
    probe.write_bytes(PROBE_START.pack(time.monotonic() - VOLUME_HANG_SECONDS))
    done: list[int] = []
    run_or_defer(lambda: done.append(1))
    run_or_defer(lambda: done.append(2))
    assert not done
    probe.write_bytes(PROBE_START.pack(0.0))
    run_or_defer(lambda: done.append(3))
    assert done == [1, 2, 3]


def test_log_on_hanging_volume_is_not_flushed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    probe, on_volume, local = tmp_path / "probe", tmp_path / "job/train.log", tmp_path / "train.log"
    on_volume.parent.mkdir()
    monkeypatch.setenv(env.JOB_DIR, str(on_volume.parent))
    monkeypatch.setenv(env.VOLUME_PROBE_FILE, str(probe))
    monkeypatch.setattr(logs, "FLUSH_SECONDS", 60)
    probe.write_bytes(PROBE_START.pack(time.monotonic() - VOLUME_HANG_SECONDS))
    open_logs = logs.OpenLogs()
    with on_volume.open("a") as first, local.open("a") as second:
        for stream in (first, second):
            open_logs.add_stream(stream.name, "a", stream)
            stream.write("row")
        assert (open_logs.flush(), on_volume.read_text(), local.read_text()) == (False, "", "row")
        probe.write_bytes(PROBE_START.pack(0.0))
        assert (open_logs.flush(), on_volume.read_text()) == (True, "row")


def test_agent_writes_rows(tmp_path: Path) -> None:
    writer = StepRowWriter(tmp_path)
    for rank, offset, row in ((0, 2, b"cd"), (1, 0, b"old"), (0, 0, b"ab"), (1, 0, b"new")):
        send_row(writer.environment[env.STEP_ROW_PIPE], rank, offset, row)
    writer.drain(60)
    writer.close()
    assert [get_history_path(tmp_path, rank).read_bytes() for rank in (0, 1)] == [b"abcd", b"new"]


def test_rows_do_not_create_a_missing_job_directory(tmp_path: Path) -> None:
    """Below an empty mount point, the next save would report a lost fence instead of an error of the volume."""
    writer = StepRowWriter(tmp_path / "job")
    send_row(writer.environment[env.STEP_ROW_PIPE], 0, 0, b"row")
    writer.drain(60)
    writer.close()
    assert list(tmp_path.iterdir()) == []
