"""Tests the limit on stalls with real processes."""

from pathlib import Path

import pytest

from dev.cluster import download
from dev.cluster.command import ClusterError


@pytest.fixture(autouse=True)
def short_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download, "STALL_SECONDS", 2.0)
    monkeypatch.setattr(download, "ATTEMPTS", 2)


def run_script(folder: Path, script: str) -> None:
    download.run_download(["sh", "-c", f"echo >> attempts; {script}"], cwd=folder)


def count_attempts(folder: Path) -> int:
    return len((folder / "attempts").read_text())


def test_stall_is_retried(tmp_path: Path) -> None:
    run_script(tmp_path, "trap 'exit 0' TERM; if mkdir first; then sleep 3600; fi")
    assert count_attempts(tmp_path) == 2


def test_repeated_stall_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match=r"sleep 3600.*\n  stalled in each of 2 attempts. Check the network"):
        run_script(tmp_path, "sleep 3600 | cat")
    assert count_attempts(tmp_path) == 2


@pytest.mark.parametrize("progress", ["head -c 20000 /dev/zero >> file", "echo waiting for a lock"])
def test_slow_download_continues(tmp_path: Path, progress: str) -> None:
    run_script(tmp_path, f"for i in $(seq 15); do {progress}; sleep 0.2; done")
    assert count_attempts(tmp_path) == 1


def test_error_is_not_retried(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match="exited with 3"):
        run_script(tmp_path, "exit 3")
    assert count_attempts(tmp_path) == 1
