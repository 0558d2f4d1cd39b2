"""Checks the output of `scripts/file_writers.py`."""

import struct

from support.scripts.file_habits import read_tree, save

STEPS = list(range(1, 17))


def read_events(folder):
    from tensorboardX.proto.event_pb2 import Event

    for path in sorted(folder.iterdir()):
        data = path.read_bytes()
        while data:
            end = 12 + struct.unpack_from("<Q", data)[0]
            yield from (value.simple_value for value in Event.FromString(data[12:end]).summary.value)
            data = data[end + 4 :]


def assert_written_files(job_dir):
    """Assert that the files are those of an undisturbed job, and that each log has every step."""
    import torch

    out, expected = job_dir / "out", job_dir.parent / "expected"
    expected.mkdir()
    for step in STEPS:
        save(expected, step)
    assert read_tree(out / "files") == read_tree(expected)
    logs = [map(int, (out / name).read_text().split()) for name in ("open.csv", "train.log")]
    for rows in (*logs, torch.load(out / "steps.pt"), read_events(out / "events-x")):
        assert list(dict.fromkeys(rows)) == STEPS
