"""Long lists of plain data are carried column by column, with the same result as one by one."""

import json
import random
from decimal import Decimal
from unittest.mock import patch

import numpy as np
import pytest
import torch

from disttrain_runtime.recovery.tracking import encoding
from support.harness.tracked_state import Process, restart

pytestmark = pytest.mark.torch

SIZE = 300


def carry(value):
    _, new, losses = restart(lambda: None, lambda owner: setattr(owner, "value", value))
    assert losses == {}
    return new.value


def describe(value, seen=None):
    """Return the types and values in nested data, and which of its dicts and lists are the same object."""
    seen = {} if seen is None else seen
    if type(value) in (dict, list):
        if id(value) in seen:
            return "same as", seen[id(value)]
        seen[id(value)] = len(seen)
    if type(value) in (dict, list, tuple):
        return type(value), [describe(item, seen) for item in (value.items() if type(value) is dict else value)]
    return type(value), repr(value)


def draw_value(rng, pool, depth):
    leaves = [None, True, 1, 1.0, -0.0, float("nan"), 2**70, "", "text", b"\0", Decimal(1), np.float32(0.5)]
    choice = rng.random()
    if not depth or choice < 0.3:
        return rng.choice(leaves)
    if choice < 0.4 and pool:
        return rng.choice(pool)  # It may be a container that is still being filled, which makes a cycle.
    if choice < 0.5:
        return tuple(draw_value(rng, pool, depth - 1) for _ in range(rng.randrange(3)))
    pool.append(value := [] if choice < 0.7 else {})
    for key in rng.sample("abc", rng.randrange(4)):
        item = draw_value(rng, pool, depth - 1)
        value.append(item) if type(value) is list else value.update({key: item})
    return value


@pytest.mark.parametrize("seed", range(20))
def test_random_data_keeps_its_values_and_its_sharing(seed):
    rng, pool = random.Random(seed), []
    before = draw_value(rng, pool, 2)
    first, second = ([[draw_value(rng, pool, 3)] for _ in range(SIZE)] for _ in range(2))
    odd = [*([item] for item in rng.choices(pool, k=SIZE)), {1: "a key that is no string"}]
    value = [before, first, odd, dict(enumerate(second)), rng.choices(pool, k=5)]
    assert describe(carry(value)) == describe(value)


def test_other_variables_and_the_set_up_share_records():
    def advance(owner):
        owner.records = [{"row": row, "options": owner.value} for row in range(SIZE)]
        owner.best, owner.worst = owner.records[3], owner.records[7]

    _, new, losses = restart(lambda: {"rate": 0.1}, advance)
    assert losses == {}
    assert new.best is new.records[3] and new.worst is new.records[7]
    assert all(record["options"] is new.value for record in new.records)


def test_records_with_tensors_are_carried_too():
    records = carry([{"row": row, "loss": torch.tensor(row / 2)} for row in range(SIZE)])
    assert [(record["row"], record["loss"].item()) for record in records] == [(row, row / 2) for row in range(SIZE)]


def test_calls_do_not_grow_with_the_number_of_records():
    def count_calls(size):
        process = Process(list)
        process.owner.value += [{"row": row, "name": f"n{row}", "box": [0.5, (row, None)]} for row in range(size)]
        with patch.object(encoding.Encoder, "_encode", autospec=True, side_effect=encoding.Encoder._encode) as encode:
            process.save()
        return encode.call_count

    assert count_calls(SIZE) == count_calls(10 * SIZE)


def test_credentials_in_records_are_encrypted():
    token = "hf_" + "aB" * 17
    records = [{"password": f"word{row}", "note": token if row == 5 else None, "tags": ["x"]} for row in range(SIZE)]
    process = Process(list)
    process.owner.value += records
    text = json.dumps([entry.text for entry in process.save().entries.values()])
    assert "columns" in text and token not in text and "word7" not in text
    assert carry(records) == records


def test_state_that_was_encoded_one_by_one_loads():
    """Releases up to 0.7.0 have stored long lists in that way."""
    records = [{"row": row, "error": row / 3} for row in range(SIZE)]
    old, new = Process(list), Process(list)
    old.owner.value += records
    with patch.object(encoding.Encoder, "_encode_columns", lambda *_: None):
        saved = old.save()
    assert new.load(saved) == {} and new.owner.value == records
