"""The URLs that `spec.checkpoint.remote` accepts for remote storage."""

SCHEMES = ("s3", "gs", "az", "abfs", "file")
URL_PATTERN = rf"^({'|'.join(SCHEMES)})://[A-Za-z0-9._/@=+-]+$"
"""Excludes queries, `::` chains and `user:password`. Options and credentials come from the environment."""
