"""Estimate the disk space that the remaining setup steps need."""

from __future__ import annotations

from collections.abc import Iterable

from dev.cluster.versions import Bundle, Tool

# Measured sizes (see docs/development/testing.md), rounded up.
# The images by torch variant. While a layer is committed, its container and its copy exist side by side.
IMAGES_MEGABYTES = {"cpu": 5_000, "cuda": 8_000}
BUILD_PEAK_MEGABYTES = {"cpu": 2_000, "cuda": 6_000}
TOOLS_MEGABYTES = 1_100  # Go modules and the build cache are removed after the last tool is compiled
VENV_MEGABYTES = 6_500  # with PyTorch and its CUDA libraries; uv's cache hard-links the same files
STATE_MEGABYTES = 1_000  # etcd, logs, small volumes
RESERVE_MEGABYTES = 1_000


def needed_megabytes(missing_tools: Iterable[Tool | Bundle], *, images_built: bool, variant: str = "cpu") -> int:
    """Return the peak additional disk usage of providing the tools and then building the images."""
    compiling = sum(tool.megabytes for tool in missing_tools)
    images = 0 if images_built else IMAGES_MEGABYTES[variant] + BUILD_PEAK_MEGABYTES[variant]
    return max(compiling, min(compiling, TOOLS_MEGABYTES) + images) + STATE_MEGABYTES


def describe_shortage(
    free_megabytes: int,
    needed: int,
    where: str,
    remedy: str = "set DISTTRAIN_CACHE to a directory on a larger disk",
) -> str | None:
    """Return an error message if there is too little free space, otherwise None."""
    if free_megabytes >= needed + RESERVE_MEGABYTES:
        return None
    return (
        f"not enough disk space: {needed / 1000:.1f} GB are needed in {where}, but only "
        f"{free_megabytes / 1000:.1f} GB are free. Free up space, or {remedy}."
    )
