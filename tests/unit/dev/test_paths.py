from pathlib import Path

import pytest

from dev.cluster.paths import REPOSITORY, Paths


def test_default_root_is_user_cache():
    assert Paths.from_env({"HOME": "/home/ada"}).kubeconfig == Path("/home/ada/.cache/disttrain/cluster/kubeconfig")


def test_root_can_be_overridden():
    assert Paths.from_env({"HOME": "/home/ada", "DISTTRAIN_CACHE": "/big"}).root == Path("/big")
    assert Paths.from_env({"HOME": "/home/ada", "XDG_CACHE_HOME": "/x"}).root == Path("/x/disttrain")


def test_root_is_outside_checkout():
    assert REPOSITORY not in Paths.from_env({"HOME": "/home/ada"}).root.parents


def test_root_too_long_for_sockets_is_refused():
    with pytest.raises(ValueError, match="DISTTRAIN_CACHE"):
        Paths.from_env({"HOME": "/" + "long/" * 30})
