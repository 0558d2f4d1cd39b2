"""A Hugging Face dataset or a pandas frame that training creates is restored, or is named before a failure."""

import os
import subprocess
import sys
import tempfile
from functools import partial
from unittest.mock import Mock, patch

import pytest
import torch
from torch.utils.data import Dataset, Subset

from dev.overlays import ensure_overlay
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.tracking import tables
from support.harness.tracked_state import Process

pytestmark = pytest.mark.torch

ROWS = 3000
LIMIT = 3 * ROWS
"""The bytes that may be copied in the cases with a large table. Its indices fit, and none of its columns does."""


def create_dataset():
    data = datasets.Dataset.from_dict({"x": [[i / 2, 1.0] for i in range(ROWS)], "y": [i % 3 for i in range(ROWS)]})
    return data.cast_column("y", datasets.ClassLabel(names=list("abc")))


def open_mapped():
    return datasets.load_from_disk(folder)


def create_frame():
    frame = pandas.DataFrame({"x": [0.5, 1.5, None, 3.0], "text": ["a", None, "c", "d"], 3: [[1], [2], [], [4]]})
    return frame.assign(
        kind=pandas.Categorical(list("baab"), ordered=True),
        count=pandas.array([1, None, 3, 4], "Int64"),
        day=pandas.date_range("2020-01-01", periods=4),
    )


class Wrapper(Dataset):
    def __init__(self, data):
        self.data = data

    def __getitem__(self, index):
        return self.data[index]


class DataModule:
    def __init__(self, data):
        self.data = data


def read(value):
    if isinstance(value, pandas.DataFrame | pandas.Series):
        return repr((value.to_dict(), value.dtypes, value.index, getattr(value, "name", None)))
    if isinstance(value, dict):
        return type(value), {name: read(each) for name, each in value.items()}
    if isinstance(value, Subset):
        return read(value.dataset), value.indices
    if isinstance(value, Wrapper | DataModule):
        return read(value.data)
    return value.features, value.with_format(None)[:], repr(value[1]), value._fingerprint


def shuffle(data):
    return data.shuffle(seed=1)


def relabel(data):
    return data.map(lambda rows: {"x": [[x + 1, y] for x, y in rows["x"]]}, batched=True)


def shuffle_member(owner):
    owner.data = shuffle(owner.data)
    return owner


def change_cells(value):
    frame = getattr(value, "data", value)
    frame.loc[1, "x"] += 1
    frame[f"column {len(frame.columns)}"] = frame["text"] + "!"
    return value


def shuffle_split(splits):
    splits["train"] = shuffle(splits["train"])
    return splits


def create_splits():
    return datasets.DatasetDict(train=create_dataset(), test=create_dataset())


def append_rows(data):
    return datasets.concatenate_datasets([data, datasets.Dataset.from_dict(data[:2], data.features), data.take(5)])


WITHOUT_ROWS = {
    "shuffle": (create_dataset, shuffle),
    "mapped file": (open_mapped, shuffle),
    "format": (lambda: create_dataset().with_format("torch", ["x"]), shuffle),
    "transform": (lambda: create_dataset().with_transform(lambda rows: {"z": rows["y"]}), shuffle),
    "selection": (create_dataset, lambda data: data.select(range(len(data) - 1, 9, -1))),
    "slice": (open_mapped, lambda data: data.select(range(1100, len(data) - 7))),
    "filter": (create_dataset, lambda data: data.filter(lambda rows: [y > 0 for y in rows["y"]], batched=True)),
    "columns": (open_mapped, lambda data: data.rename_column(data.column_names[0], data.column_names[0] + "x")),
    "more rows": (open_mapped, append_rows),
    "splits": (create_splits, shuffle),
    "split": (create_splits, shuffle_split),
    "attribute of a dataset": (lambda: Wrapper(create_dataset()), shuffle_member),
    "new dataset": (lambda: Wrapper(create_dataset()), lambda old: Wrapper(old.data.take(len(old.data) - 1))),
    "subset": (lambda: Subset(create_dataset(), [0]), lambda old: Subset(shuffle(old.dataset), [1, 2])),
}
COPIED = {
    "map": (create_dataset, relabel),
    "cache file": (open_mapped, relabel),
    "frame": (create_frame, lambda frame: frame.sample(frac=1)),
    "two levels": (create_frame, lambda frame: frame.set_index(frame["kind"], append=True)),
    "series": (lambda: create_frame()["text"], lambda series: series.sample(frac=1)),
    "cells": (create_frame, change_cells),
    "cells in a dataset": (lambda: Wrapper(create_frame()), change_cells),
    "frame in a dataset": (lambda: Wrapper(create_frame()), lambda old: Wrapper(old.data.sample(frac=1))),
}
NAMED = {
    "large map": (create_dataset, relabel),
    "large frame": (lambda: create_dataset().to_pandas(), lambda frame: frame.iloc[1:].copy()),
    "new transform": (create_dataset, lambda data: shuffle(data).with_transform(lambda rows: rows)),
}


def train(create, derive, start=Process):
    """Return the process after two steps, and what it names before a failure."""
    process = start(create)
    for step in (1, 2):
        process.owner.value = derive(process.owner.value)
        named = process.state.find_problems(step)
    return process, named


def check_restored(create, derive, start=Process):
    old, named = train(create, derive, start)
    export, expected = old.save(), read(old.owner.value)
    open_mapped().cleanup_cache_files()
    new = start(create)
    problems = named, new.load(export), new.state.comparison.expected
    assert problems == ({}, {}, {}), problems
    assert read(new.owner.value) == expected
    last = start(create)
    assert last.load(new.save()) == {} and read(last.owner.value) == expected
    return last.owner.value


def check_named(create, derive, *, is_built_again):
    old, named = train(create, derive)
    new, checks = Process(create), Mock()
    if is_built_again:
        new.owner.value = derive(derive(new.owner.value))
    assert (named, new.load(old.save())) == ({"the changes to owner.value": Deviation.UNCERTAIN}, {})
    new.state.compare(checks, has_stepped=True)
    kinds = [call.kwargs["kind"] for call in checks.add_not_restored.call_args_list]
    assert kinds == ([] if is_built_again else [Deviation.INCOMPLETE])


def start_with_client(create, *, is_excluded):
    """A client excludes a data module, and ignores the attributes that a trainer's own class assigns to."""
    value = create()
    if is_excluded:
        return Process(lambda: value, excluded={"module": value})
    process = Process(lambda: None, objects={"trainer": value}, ignored={"trainer": ["data"]})
    process.owner.value = value
    return process


def check_resize():
    old, _ = train(lambda: create_dataset().shard(2, 0), shuffle)
    for size in (2, 3):
        share = (new := Process(lambda size=size: create_dataset().shard(size, 1))).owner.value
        assert list(new.load(old.save(), is_resized=True).values()) == [Deviation.CHOSEN] and new.owner.value is share


def check_resize_with_frames():
    """A frame that has changed in place is restored unless the resize has given the rank other rows."""
    old, _ = train(lambda: create_frame().iloc[::2].reset_index(), change_cells)
    for stride, expected in ((2, []), (3, [Deviation.CHOSEN])):
        new = Process(lambda stride=stride: create_frame().iloc[::stride].reset_index())
        rows = read(new.owner.value if expected else old.owner.value)
        assert list(new.load(old.save(), is_resized=True).values()) == expected and read(new.owner.value) == rows


def check_large_share(*, is_built_again):
    """After a resize, the script builds another share than the one without a copy."""
    old, _ = train(lambda: create_dataset().to_pandas(), lambda frame: frame.iloc[::2].copy())
    new = Process(lambda: create_dataset().to_pandas())
    assert new.load(old.save(), is_resized=True) == {}
    new.state.comparison.expect_samples(None)
    if is_built_again:
        new.owner.value = new.owner.value.iloc[::3].copy()
    lost, doubts = new.state.comparison.compare(has_stepped=True)
    assert (len(lost), len(doubts)) == ((0, 1) if is_built_again else (1, 0))


def check_text(dtype):
    frame = pandas.DataFrame({"text": pandas.Series(["a", None, "c"], dtype=dtype)})
    digests = [tables.digest_frame(frame), tables.digest_frame(frame)]
    for word in ("ab", "ac"):
        frame.loc[2, "text"] = word * 2
        digests.append(tables.digest_frame(frame))
    assert digests[0] == digests[1] and len(set(digests)) == 3


def test_tables():
    """The overlay's libraries must not stay imported in the process that runs the other tests."""
    path = os.pathsep.join([str(ensure_overlay("libraries")), *sys.path])
    subprocess.run([sys.executable, __file__], env=os.environ | {"PYTHONPATH": path}, check=True)


if __name__ == "__main__":
    import datasets
    import pandas

    datasets.disable_progress_bars()
    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as folder:
        create_dataset().save_to_disk(folder)
        for name, case in COPIED.items():
            print(name, flush=True)
            check_restored(*case)
        with patch.object(tables, "MAX_DATA_BYTES", LIMIT):
            for name, case in WITHOUT_ROWS.items():
                print(name, flush=True)
                check_restored(*case)
            assert check_restored(open_mapped, shuffle).cache_files, "the rows have left their file"
            for name, case in NAMED.items():
                print(name, flush=True)
                check_named(*case, is_built_again=False)
                check_named(*case, is_built_again=True)
            check_large_share(is_built_again=False)
            check_large_share(is_built_again=True)
        for flag in (False, True):
            start = partial(start_with_client, is_excluded=flag)
            check_restored(lambda: DataModule(create_dataset()), shuffle_member, start)
        check_resize()
        check_resize_with_frames()
        for dtype in (object, "string[python]", "string[pyarrow]"):
            check_text(dtype)
