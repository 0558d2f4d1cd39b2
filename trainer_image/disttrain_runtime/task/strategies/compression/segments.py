"""Positions of parameters inside a bucket, the flat tensor in which several parameters are sent together."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch


@dataclass(frozen=True, slots=True)
class Segment:
    """The values of one parameter, which occupy `flat[start:end]`."""

    name: str
    start: int
    end: int
    shape: torch.Size

    @property
    def numel(self) -> int:
        return self.end - self.start


def make_segments(shapes: Iterable[tuple[str, torch.Size]]) -> list[Segment]:
    """Place parameters, given as (name, shape), one after the other."""
    segments = []
    end = 0
    for name, shape in shapes:
        start = end
        end = end + shape.numel()
        segments.append(Segment(name, start, end, shape))
    return segments


def get_bucket_key(segments: Sequence[Segment]) -> str:
    """Return a key that identifies a bucket from step to step, so that its buffers can be reused."""
    return segments[0].name
