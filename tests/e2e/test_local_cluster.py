"""Checks of the local cluster that leave the running one unchanged."""

import subprocess

import pytest

from dev.cluster import local, mounts
from dev.cluster.command import run
from dev.cluster.images import build, load
from dev.cluster.images.build import image_name
from dev.cluster.node import ctr
from dev.cluster.paths import current_paths
from dev.cluster.processes import Processes
from dev.cluster.render import PAUSE_IMAGE

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def paths():
    current = current_paths()
    if not local.was_started(current):
        pytest.skip("the cluster under test is not the local cluster")
    return current


def test_every_process_is_alive(paths):
    processes = Processes(paths.processes)
    names = processes.names()
    assert {"etcd", "apiserver", "controller-manager", "scheduler", "coredns", "provisioner", "firewall"} <= set(names)
    assert [name for name in names if not processes.is_alive(name)] == []


@pytest.mark.usefixtures("paths")
def test_node_regains_lost_mount(tmp_path, monkeypatch):
    logs = tmp_path / "logs"
    node = tmp_path / "node"
    inside = ["nsenter", f"--mount={node / 'mounts'}"]
    monkeypatch.setattr(mounts, "PRIVATE", (str(logs),))
    mounts.ensure_bind(node, "private")
    try:
        mounts.ensure_namespace(node / "mounts", node / "private")
        run([*inside, "touch", str(logs / "pod.log")])
        mounts.remove_mount_points()
        for _ in range(2):
            mounts.ensure_namespace(node / "mounts", node / "private")
        assert run([*inside, "ls", str(logs)]).split() == ["pod.log"]
        assert mounts.mount_points(run([*inside, "cat", "/proc/self/mountinfo"]), logs) == [logs]
        assert list(logs.iterdir()) == []
    finally:
        mounts.unmount_all(node)


def test_every_node_has_current_pinned_images(paths):
    root = build.Buildah(paths).storage
    for node in local.node_names(paths):
        listing = subprocess.run(
            [*ctr(paths, node), "images", "list"], check=True, capture_output=True, text=True
        ).stdout
        rows = {line.split()[0]: line for line in listing.splitlines()[1:]}
        for target in build.TARGETS:
            name = image_name(target)
            assert load.get_target_digest(ctr(paths, node), name) == load.storage.read(root, name).digest
            assert "io.cri-containerd.pinned=pinned" in rows[name]
        assert "io.cri-containerd.pinned=pinned" in rows[PAUSE_IMAGE]
