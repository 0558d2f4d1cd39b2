"""A machine runs one local cluster at a time, and the leftovers of a dead one are removed."""

import pytest

from dev.cluster import cgroups, local, mounts, network
from dev.cluster.command import ClusterError
from dev.cluster.paths import Paths


class Machine:
    """Fakes the machine's cluster network, with its owner and the PIDs in it."""

    def __init__(self, monkeypatch, owner, pids=()):
        self.removed = False
        monkeypatch.setattr(network, "list_namespaces", lambda: ["disttrain"])
        monkeypatch.setattr(network, "owner", lambda: owner)
        monkeypatch.setattr(network, "list_pids", lambda: list(pids))
        monkeypatch.setattr(network, "remove_all", self._remove)
        monkeypatch.setattr(cgroups, "kill", lambda _: None)

    def _remove(self):
        self.removed = True


@pytest.fixture
def paths(tmp_path):
    return Paths(tmp_path / "cache")


def create_state(paths):
    (paths.cluster / "etcd").mkdir(parents=True)


def test_existing_network_is_reused(monkeypatch, paths):
    machine = Machine(monkeypatch, str(paths.root), pids=[1])
    create_state(paths)
    local.claim_machine(paths)
    assert not machine.removed


@pytest.mark.parametrize("owner", ["/another/cache", None])
def test_network_of_dead_cluster_is_removed(monkeypatch, paths, owner):
    machine = Machine(monkeypatch, owner)
    create_state(paths)
    local.claim_machine(paths)
    assert machine.removed


def test_network_without_state_is_removed(monkeypatch, paths):
    machine = Machine(monkeypatch, str(paths.root))
    local.claim_machine(paths)
    assert machine.removed


def test_running_cluster_of_another_cache_is_refused(monkeypatch, paths):
    machine = Machine(monkeypatch, "/another/cache", pids=[1])
    with pytest.raises(ClusterError, match="DISTTRAIN_CACHE=/another/cache make cluster-down"):
        local.claim_machine(paths)
    assert not machine.removed


def test_up_includes_existing_nodes(paths):
    paths.node("node-3").mkdir(parents=True)
    assert [net.name for net in local.list_nodes_to_start(paths, 1)] == ["node-1", "node-3"]


def test_down_leaves_another_cluster_alone(monkeypatch, paths):
    """Removing the mount points would unmount the pod logs in the other cluster's nodes."""
    machine, removed_mounts = Machine(monkeypatch, "/another/cache", pids=[1]), []
    monkeypatch.setattr(mounts, "remove_mount_points", lambda: removed_mounts.append(True))
    create_state(paths)
    local.down(paths)
    assert not machine.removed and not removed_mounts and not paths.cluster.exists()
