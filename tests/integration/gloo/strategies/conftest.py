"""Ends the ranks that the tests of a file have shared."""

import pytest

from support.harness.gloo_group import SHARED_RANKS


@pytest.fixture(scope="module", autouse=True)
def close_shared_ranks():
    yield
    SHARED_RANKS.close()


@pytest.fixture(autouse=True)
def close_shared_ranks_before_a_job(request):
    """Idle ranks poll, which would slow down a test that starts its own. All such tests need a folder."""
    if "tmp_path" in request.fixturenames:
        SHARED_RANKS.close()
