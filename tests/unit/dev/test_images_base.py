import pytest

from dev.cluster.command import ClusterError
from dev.cluster.images.base import find_mirror, parse_suite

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


def test_machine_mirror_is_used():
    assert find_mirror(TARGETS, "bookworm") == "http://mirror.example/debian/"


def test_unknown_suite_has_no_mirror():
    assert find_mirror(TARGETS, "trixie") is None
