"""Install real conda packages from a channel that is served on loopback."""

import hashlib
import io
import json
import tarfile
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from dev.cluster import prebuilt, versions
from dev.cluster.command import ClusterError
from dev.cluster.paths import Paths
from dev.cluster.versions import Bundle, choose_version

BUNDLE = Bundle("tools", "a tool", ("tool",), 1)
FILE = "linux-64/tool-1.0-0.tar.bz2"
PROGRAM = b"#!/bin/sh\n"


def write_package(path):
    listed = {"_path": "bin/tool", "path_type": "hardlink", "size_in_bytes": len(PROGRAM)}
    files = {
        "info/index.json": json.dumps({"name": "tool", "version": "1.0", "build": "0", "build_number": 0}).encode(),
        "info/paths.json": json.dumps({"paths": [listed], "paths_version": 1}).encode(),
        "bin/tool": PROGRAM,
    }
    path.parent.mkdir(parents=True)
    with tarfile.open(path, "w:bz2") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))


def write_lock(sha256):
    BUNDLE.lock.write_text(json.dumps({"packages": [{"file": FILE, "sha256": sha256}]}))


@pytest.fixture
def package(tmp_path, monkeypatch):
    path = tmp_path / "mirror" / "conda-forge" / FILE
    write_package(path)
    monkeypatch.setattr(versions, "LOCKS", tmp_path)
    write_lock(hashlib.sha256(path.read_bytes()).hexdigest())
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path / "mirror")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("CONDA_CHANNEL_ALIAS", f"http://127.0.0.1:{server.server_port}")
        yield path
        server.shutdown()


def test_bundle_is_downloaded_once(package, tmp_path):
    paths = Paths(tmp_path / "cache")
    assert prebuilt.install(paths, BUNDLE)["tool"].read_bytes() == PROGRAM
    package.unlink()
    assert prebuilt.install(paths, BUNDLE)["tool"].read_bytes() == PROGRAM


def test_deleted_program_is_installed_again(package, tmp_path):
    paths = Paths(tmp_path / "cache")
    prebuilt.install(paths, BUNDLE)["tool"].unlink()
    assert prebuilt.install(paths, BUNDLE)["tool"].read_bytes() == PROGRAM


def test_wrong_checksum_is_refused(package, tmp_path):
    paths = Paths(tmp_path / "cache")
    write_lock("ab" * 32)
    with pytest.raises(ClusterError, match="could not install a tool"):
        prebuilt.install(paths, BUNDLE)
    assert not (prebuilt.get_prefix(paths, BUNDLE) / "bin" / "tool").exists()


@pytest.mark.parametrize(
    ("requested", "running", "supported", "chosen"),
    [("", None, True, "1.34"), ("1.37", None, True, "1.37"), ("", "1.37", True, "1.37"), ("", None, False, "1.37")],
)
def test_choose_version(requested, running, supported, chosen):
    assert choose_version(requested, running, prebuilt_supported=supported) == chosen


@pytest.mark.parametrize(("requested", "running", "advice"), [("1.35", None, "1.34 or 1.37"), ("1.37", "1.34", "down")])
def test_unusable_version_is_refused(requested, running, advice):
    with pytest.raises(ValueError, match=advice):
        choose_version(requested, running, prebuilt_supported=True)
