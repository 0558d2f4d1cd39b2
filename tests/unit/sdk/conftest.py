"""Fixtures for the tests of the SDK."""

from support.fixtures.sdk import api, client, config

__all__ = ["api", "client", "config"]
