"""Tests reading the memory cgroup in all layouts, and attributing OOM kills to ranks."""

from __future__ import annotations

from pathlib import Path

import pytest

from disttrain_runtime.system.memory import MemoryCgroup, MemoryMonitor, find_memory_cgroup

V1_EVENTS = "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"
V2_EVENTS = "low 0\nhigh 0\nmax 7\noom 3\noom_kill 3\noom_group_kill 0\n"


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def membership(tmp_path: Path, text: str) -> Path:
    write(tmp_path / "cgroup", text)
    return tmp_path / "cgroup"


def test_v2_with_namespace(tmp_path: Path) -> None:
    write(tmp_path / "fs/memory.events", V2_EVENTS)
    write(tmp_path / "fs/memory.max", "1073741824\n")
    group = find_memory_cgroup(tmp_path / "fs", membership(tmp_path, "0::/\n"))
    assert (group.oom_kills(), group.limit_bytes()) == (3, 2**30)


def test_unreclaimable_bytes(tmp_path: Path) -> None:
    write(tmp_path / "v2/memory.events", V2_EVENTS)
    write(tmp_path / "v2/memory.stat", "anon 7000\nfile 90000\nkernel 100\nshmem 500\ninactive_anon 6000\n")
    assert find_memory_cgroup(tmp_path / "v2", tmp_path / "nothing").unreclaimable_bytes() == 7500
    write(tmp_path / "v1/memory/memory.oom_control", V1_EVENTS)
    write(tmp_path / "v1/memory/memory.stat", "cache 90000\nrss 7000\nrss_huge 4096\nshmem 500\ntotal_rss 7000\n")
    assert find_memory_cgroup(tmp_path / "v1", tmp_path / "nothing").unreclaimable_bytes() == 7500
    assert find_memory_cgroup(tmp_path / "nowhere", tmp_path / "nothing").unreclaimable_bytes() == 0


def test_v2_without_namespace(tmp_path: Path) -> None:
    write(tmp_path / "fs/kubepods/pod1/memory.events", V2_EVENTS)
    write(tmp_path / "fs/kubepods/pod1/memory.max", "max\n")
    group = find_memory_cgroup(tmp_path / "fs", membership(tmp_path, "0::/kubepods/pod1\n"))
    assert (group.oom_kills(), group.limit_bytes()) == (3, None)


def test_v1_mounted_as_root(tmp_path: Path) -> None:
    write(tmp_path / "fs/memory/memory.oom_control", V1_EVENTS)
    write(tmp_path / "fs/memory/memory.limit_in_bytes", "536870912\n")
    cgroups = "9:cpu,cpuacct:/kubepods/pod1\n5:memory:/kubepods/pod1\n0::/\n"
    group = find_memory_cgroup(tmp_path / "fs", membership(tmp_path, cgroups))
    assert (group.oom_kills(), group.limit_bytes()) == (2, 512 * 2**20)


def test_v1_on_host_without_limit(tmp_path: Path) -> None:
    write(tmp_path / "fs/memory/kubepods/pod1/memory.oom_control", V1_EVENTS)
    write(tmp_path / "fs/memory/kubepods/pod1/memory.limit_in_bytes", "9223372036854771712\n")
    group = find_memory_cgroup(tmp_path / "fs", membership(tmp_path, "5:memory:/kubepods/pod1\n"))
    assert (group.oom_kills(), group.limit_bytes()) == (2, None)


def test_missing_files_are_tolerated(tmp_path: Path) -> None:
    group = find_memory_cgroup(tmp_path / "nowhere", tmp_path / "nothing")
    assert (group.oom_kills(), group.limit_bytes()) == (0, None)
    write(tmp_path / "fs/memory/memory.oom_control", "oom_kill_disable 0\n")  # Kernels before 4.13 have no counter.
    assert find_memory_cgroup(tmp_path / "fs", tmp_path / "nothing").oom_kills() == 0


class FakeKernel:
    def __init__(self, folder: Path) -> None:
        self.group = MemoryCgroup(folder / "events", folder / "limit")
        self.count = 3
        self.kill(0)

    def kill(self, times: int = 1) -> None:
        self.count += times
        self.group.events.write_text(f"under_oom 0\noom_kill {self.count}\n")


@pytest.fixture
def kernel(tmp_path: Path) -> FakeKernel:
    return FakeKernel(tmp_path)


def test_rank_kill_is_counted(kernel: FakeKernel) -> None:
    monitor = MemoryMonitor(kernel.group)
    kernel.kill()
    assert monitor.count_rank_kills() == 1


def test_fork_server_kill_is_discounted(kernel: FakeKernel) -> None:
    monitor = MemoryMonitor(kernel.group)
    kernel.kill()
    monitor.discount_kill()
    assert monitor.count_rank_kills() == 0


def test_simultaneous_kills_count_for_rank(kernel: FakeKernel) -> None:
    monitor = MemoryMonitor(kernel.group)
    kernel.kill(2)
    monitor.discount_kill()
    assert monitor.count_rank_kills() == 1


def test_discount_without_oom_kill_has_no_effect(kernel: FakeKernel) -> None:
    monitor = MemoryMonitor(kernel.group)
    monitor.discount_kill()
    kernel.kill()
    assert monitor.count_rank_kills() == 1


def test_reset_clears_count(kernel: FakeKernel) -> None:
    monitor = MemoryMonitor(kernel.group)
    kernel.kill(2)
    monitor.discount_kill()
    monitor.reset()
    assert monitor.count_rank_kills() == 0
    kernel.kill()
    assert monitor.count_rank_kills() == 1
