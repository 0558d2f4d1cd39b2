"""Fixtures for all tests on forked ranks."""

import pytest

from support.harness.script_job import fork_with_framework


@pytest.fixture
def preloaded_transformers():
    """Fork the ranks of this test from a server that has imported transformers, which takes seconds in each rank."""
    with fork_with_framework("trainer"):
        yield
