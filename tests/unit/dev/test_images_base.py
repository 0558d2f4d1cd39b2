import socket

import pytest

from dev.cluster.command import ClusterError
from dev.cluster.images import base
from dev.cluster.images.base import find_mirror, is_reachable, parse_registry, parse_suite

TARGETS = """
http://mirror.example/debian-security/ bookworm-security
http://mirror.example/debian/ bookworm
http://mirror.example/debian/ bookworm-updates
"""


def test_suite_is_parsed_from_image_name():
    assert parse_suite("docker.io/library/debian:bookworm-slim") == "bookworm"
    assert parse_suite("debian:trixie") == "trixie"


@pytest.mark.parametrize("image", ["docker.io/library/python:3.12", "debian", "alpine:3"])
def test_non_debian_base_image_is_refused(image):
    with pytest.raises(ClusterError, match="BASE_IMAGE"):
        parse_suite(image)


def test_registry_is_parsed_from_image_name():
    assert parse_registry("localhost:5000/debian:trixie") == "localhost:5000"
    assert parse_registry("debian:trixie") == parse_registry("docker.io/library/debian") == parse_registry("a/b:1")


def test_silent_or_closed_registry_is_unreachable(monkeypatch):
    monkeypatch.setattr(base, "REGISTRY_TIMEOUT_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        assert not is_reachable(address)
    assert not is_reachable(address)


@pytest.mark.parametrize(
    ("reachable", "buildah", "bootstraps"), [(True, "true", False), (True, "false", True), (False, "true", True)]
)
def test_debian_is_bootstrapped_unless_pull_succeeds(reachable, buildah, bootstraps, monkeypatch, tmp_path):
    calls = []
    monkeypatch.setattr(base, "is_reachable", lambda _: reachable)
    monkeypatch.setattr(base, "_bootstrap", lambda *arguments: calls.append(arguments))
    base.provide([buildah], "debian:bookworm-slim", tmp_path)
    assert bool(calls) == bootstraps


def test_machine_mirror_is_used():
    assert find_mirror(TARGETS, "bookworm") == "http://mirror.example/debian/"


def test_unknown_suite_has_no_mirror():
    assert find_mirror(TARGETS, "trixie") is None
