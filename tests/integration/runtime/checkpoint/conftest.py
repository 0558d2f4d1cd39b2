"""Fixtures for the checkpoint tests."""

from support.fixtures.checkpoint import job, saver_of

__all__ = ["job", "saver_of"]
