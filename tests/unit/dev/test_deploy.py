"""Tests the choice of the platforms that `make deploy` builds for."""

import pytest

from dev.cluster.command import ClusterError
from dev.deploy import choose_platforms


def test_platforms_follow_the_nodes() -> None:
    assert choose_platforms(["amd64", "amd64"], "arm64", docker=True) == "linux/amd64"
    assert choose_platforms(["arm64", "amd64"], "x86_64", docker=True) == "linux/amd64,linux/arm64"
    assert choose_platforms(["arm64"], "aarch64", docker=False) == "linux/arm64"


@pytest.mark.parametrize(
    ("nodes", "message"), [([], "no Linux nodes"), (["s390x"], "built for s390x"), (["amd64", "arm64"], "needs Docker")]
)
def test_impossible_build_is_refused(nodes: list[str], message: str) -> None:
    with pytest.raises(ClusterError, match=message):
        choose_platforms(nodes, "x86_64", docker=False)
