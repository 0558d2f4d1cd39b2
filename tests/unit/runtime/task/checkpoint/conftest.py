"""Fixtures for the checkpoint tests."""

from support.fixtures.checkpoint import job

__all__ = ["job"]
