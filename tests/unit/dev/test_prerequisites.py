import pytest

from dev.cluster import prerequisites
from dev.cluster.command import ClusterError
from dev.cluster.prerequisites import Prerequisite, ensure_packages, list_missing_packages

MISSING = (
    Prerequisite("no-such-program-here", "some-package"),
    Prerequisite("/no/such/file|/nor/this", "other-package"),
)


def test_installed_programs_are_not_missing():
    assert list_missing_packages((Prerequisite("sh", "dash"), Prerequisite("/no/such|/bin/sh", "dash"))) == []


def test_missing_programs_map_to_packages():
    assert list_missing_packages(MISSING) == ["other-package", "some-package"]


def test_disabled_apt_prints_command(monkeypatch):
    monkeypatch.setattr(
        prerequisites.shutil, "which", lambda name, path=None: f"/usr/bin/{name}" if name == "apt-get" else None
    )
    with pytest.raises(ClusterError, match="apt-get install --no-install-recommends other-package some-package"):
        ensure_packages(MISSING, {"DISTTRAIN_NO_APT": "1"})


def test_missing_apt_lists_packages(monkeypatch):
    monkeypatch.setattr(prerequisites.shutil, "which", lambda name, path=None: None)
    with pytest.raises(ClusterError, match="package manager"):
        ensure_packages(MISSING, {})


def test_non_root_gets_alternatives(monkeypatch, tmp_path):
    monkeypatch.setattr(prerequisites.os, "geteuid", lambda: 1000)
    with pytest.raises(ClusterError, match="sudo.*kind.*KUBECONFIG"):
        prerequisites.check_machine(prerequisites.Paths(tmp_path))
