import io
import json
from pathlib import Path

from dev.cluster import toolchain
from dev.cluster.paths import Paths
from dev.cluster.progress import Step
from dev.cluster.versions import ETCD, KUBE, KUBECTL


def write_tool(path, tool=ETCD):
    path.parent.mkdir(parents=True)
    path.write_bytes(b"program")
    record = {"sha256": toolchain.sha256(path), "recipe": toolchain.recipe(tool), "stamp": []}
    toolchain.checksum_file(path).write_text(json.dumps(record))


def _is_intact(path):
    return toolchain.is_intact(path, toolchain.recipe(ETCD))


def test_built_tool_is_intact(tmp_path):
    tool = tmp_path / "etcd" / "1" / "etcd"
    write_tool(tool)
    assert _is_intact(tool)


def test_verified_tool_is_not_hashed_again(tmp_path, monkeypatch):
    tool = tmp_path / "etcd" / "1" / "etcd"
    write_tool(tool)
    assert _is_intact(tool)
    monkeypatch.setattr(toolchain, "sha256", lambda path: "should not be asked")
    assert _is_intact(tool)


def test_modified_tool_is_not_intact(tmp_path):
    tool = tmp_path / "etcd" / "1" / "etcd"
    write_tool(tool)
    assert _is_intact(tool)
    tool.write_bytes(b"damaged")
    assert not _is_intact(tool)


def test_tool_without_checksum_is_not_intact(tmp_path):
    tool = tmp_path / "etcd" / "1" / "etcd"
    write_tool(tool)
    toolchain.checksum_file(tool).unlink()
    assert not _is_intact(tool)


def test_changed_recipe_requires_rebuild(tmp_path):
    tool = tmp_path / "etcd" / "1" / "etcd"
    write_tool(tool)
    assert not toolchain.is_intact(tool, toolchain.recipe(KUBE))


def test_only_unbuilt_tools_are_missing(tmp_path):
    paths = Paths(tmp_path)
    write_tool(paths.tool(ETCD.name, ETCD.version))
    assert toolchain.missing(paths, (KUBE, ETCD)) == (KUBE,)


def test_all_links_point_to_binary(tmp_path):
    paths = Paths(tmp_path)
    write_tool(paths.tool(KUBE.name, KUBE.version), KUBE)
    toolchain.ensure(paths, (KUBE,))
    assert (paths.bin / "kubelet").resolve() == paths.tool(KUBE.name, KUBE.version)


def test_client_on_path_is_used(tmp_path, monkeypatch):
    paths = Paths(tmp_path)
    monkeypatch.setattr(toolchain.shutil, "which", lambda name: f"/usr/bin/{name}")
    toolchain.find_or_ensure(paths, (KUBECTL,))
    assert (paths.bin / "kubectl").readlink() == Path("/usr/bin/kubectl")


def test_compiled_client_wins_over_path(tmp_path, monkeypatch):
    paths = Paths(tmp_path)
    write_tool(paths.tool(KUBECTL.name, KUBECTL.version), KUBECTL)
    monkeypatch.setattr(toolchain.shutil, "which", lambda name: f"/usr/bin/{name}")
    toolchain.find_or_ensure(paths, (KUBECTL,))
    assert (paths.bin / "kubectl").resolve() == paths.tool(KUBECTL.name, KUBECTL.version)


def test_build_progress_counts_packages():
    step = Step("building", io.StringIO())
    progress = toolchain.BuildProgress(step)
    progress.on_list_line("go: downloading k8s.io/api v0.37.2")
    assert step.note == "downloading k8s.io/api v0.37.2"
    for package in ("fmt", "os", "k8s.io/api"):
        progress.on_list_line(package)
    progress.on_build_line("fmt")
    assert step.note == "1 of at most 3 packages compiled, now fmt"
