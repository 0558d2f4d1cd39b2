"""Fixtures for the tests of the CLI."""

from support.fixtures.cli import cli, file
from support.fixtures.sdk import api

__all__ = ["api", "cli", "file"]
