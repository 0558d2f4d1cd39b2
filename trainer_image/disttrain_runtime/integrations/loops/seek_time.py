"""Finds the iterators that make a recovery slower the longer training has run, so that the status can say so early.

```python
def draw_patches(images):
    while True:
        yield crop_randomly(images)

patches = draw_patches(images)
for step in range(1_000_000):
    train_step(next(patches))  # A recovery at step N crops N patches again.
```
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from disttrain_runtime.integrations.loops import streams
from disttrain_runtime.integrations.loops.cursor import Cursor
from disttrain_runtime.integrations.loops.layers import list_layers
from disttrain_runtime.integrations.loops.nest import LoopNest
from disttrain_runtime.integrations.loops.sources import needs_seek

MAX_SEEK_SECONDS = 10.0
"""Any iterator is named once its items have taken this long."""


def describe_slow_seeks(nest: LoopNest, named: Iterable[Cursor]) -> Iterator[str]:
    """Yield a note for each such iterator, among the cursors of the open loops and of the script's calls of `next`."""
    for each in nest.loops:
        # An inner loop starts again in each epoch, and an outer loop has few items.
        spans_training = each is nest.step_loop and each is nest.loops[0]
        if each.cursor is not None and (note := _describe_seek(each.cursor, spans_training=spans_training)):
            yield note
    for items in named:
        is_moved = needs_seek(items.iterator, has_loaders=items.has_loaders) and not streams.has_stream(items.iterator)
        if items.has_advanced and is_moved and (note := _describe_seek(items, spans_training=True)):
            yield note


def _describe_seek(items: Cursor, *, spans_training: bool) -> str:
    effect = "so it takes longer the further training is"
    if items.reads_stream_again:
        return (
            f"a recovery reads the stream of {items.name} again from its start, {effect}. Give the dataset "
            "state_dict() and load_state_dict()"
        )
    is_computed = (
        spans_training and not (items.has_loaders or items.counts_upward) and bool(list_layers(items.iterator))
    )
    # The time at a queue is spent waiting for a loader, which a seek skips.
    if is_computed or (items.seek_seconds > MAX_SEEK_SECONDS and items.feed is None):
        return (
            f"a recovery computes all earlier items of {items.name} again, {effect}. Compute them in the dataset of a "
            "DataLoader, or in a function that the loop calls"
        )
    return ""
