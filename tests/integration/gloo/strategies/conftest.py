"""Ends the ranks that the tests of a file have shared."""

import pytest

from support.harness.gloo_group import SHARED_RANKS


@pytest.fixture(scope="module", autouse=True)
def close_shared_ranks():
    yield
    SHARED_RANKS.close()
