"""The lock that does not outlive a dead node."""

import fcntl
import threading
import time

import pytest

from disttrain_runtime.checkpoint import locks
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.system.mounts import find_mount


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(locks, "LEASE_SECONDS", 0.3)
    monkeypatch.setattr(locks, "RENEW_SECONDS", 0.01)
    return tmp_path / "fence.lock"


def test_lock_of_a_dead_node_is_replaced_once(path, caplog):
    holders = []

    def hold():
        with file_lock(path):
            holders.append("enter")
            time.sleep(0.02)
            holders.append("leave")

    with path.open("w") as dead:
        fcntl.flock(dead, fcntl.LOCK_EX)
        threads = [threading.Thread(target=hold, daemon=True) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
    assert holders == ["enter", "leave"] * 4
    assert caplog.text.count(f"replacing the lock {path}") == 1 and list(path.parent.iterdir()) == [path]


def test_live_holder_renews_its_lock(path):
    with file_lock(path):
        first, deadline = path.stat().st_mtime_ns, time.monotonic() + 30
        while path.stat().st_mtime_ns == first:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        with pytest.raises(BlockingIOError), file_lock(path, wait=False):
            pass


@pytest.mark.parametrize(
    ("file_system", "option"),
    [
        ("nfs server:/share rw,vers=3,nolock,local_lock=all", "nolock"),
        ("nfs4 server:/share rw,vers=4.1,local_lock=none", None),
        ("cifs //server/share rw,vers=3.1.1,nobrl", "nobrl"),
        ("lustre server@tcp:/share rw,localflock", "localflock"),
    ],
)
def test_local_locks_are_recognized(tmp_path, file_system, option):
    (tmp_path / "mounts").write_text(f"36 25 0:32 / /checkpoints rw,relatime - {file_system}\n")
    assert find_mount(tmp_path.joinpath("/checkpoints/job"), tmp_path / "mounts").local_lock_option == option
