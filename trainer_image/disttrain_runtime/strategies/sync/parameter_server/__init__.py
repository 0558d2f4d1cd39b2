"""Synchronization through parameter servers."""
