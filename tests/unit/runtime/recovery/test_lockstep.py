"""Only evidence that a rank will not come ends the wait at a gate."""

from dataclasses import replace

import pytest

from disttrain_runtime.recovery.sync.lockstep import Place, find_absent_rank

WAITING = Place(rank=1, step=8, points=8, gates=3, has_left=True, is_blocked=True, collectives={"0": 20})
OTHER = replace(WAITING, rank=0, gates=2, has_left=False, is_blocked=False)


@pytest.mark.parametrize(
    ("changes", "is_repeated", "is_absent"),
    [
        pytest.param({}, True, False, id="evaluates"),
        pytest.param({"is_blocked": True}, True, False, id="slow link"),
        pytest.param({"collectives": {"0": 25}}, True, False, id="has sent more"),
        pytest.param({"is_blocked": True, "collectives": {"0": 20, "1": 9}}, True, False, id="other group"),
        pytest.param({"is_blocked": True, "collectives": {"0": 21}}, False, False, id="still moves"),
        pytest.param({"is_blocked": True, "collectives": {"0": 21}}, True, True, id="needs the waiting rank"),
        pytest.param({"points": 9}, False, True, id="goes on"),
    ],
)
def test_absent_rank(changes, is_repeated, is_absent):
    places = [WAITING, replace(OTHER, **changes)]
    assert find_absent_rank(places, places if is_repeated else []) == (places[1] if is_absent else None)
