"""Tests that keys and permutations are fixed functions of their inputs."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.task.rng import RngStream, derive_key, extend_key, permutation


def test_keys_are_stable() -> None:
    """A change here would silently alter every resumed run. If it is intended, change RNG_SCHEME."""
    assert derive_key(0) == 0xE220A8397B1DCDAF, "the first number of splitmix64 from seed 0, as published"
    assert derive_key(0, RngStream.MODEL, 7, 2) == 0xFA516F7F18E7A92F
    assert permutation(0, 0, 12).tolist() == [10, 6, 1, 2, 3, 8, 4, 7, 9, 5, 0, 11]


def test_permutation_sorts_by_unsigned_keys() -> None:
    key = derive_key(5, RngStream.ORDER, 2)
    expected = sorted(range(1000), key=lambda index: extend_key(0, index * 0x9E3779B97F4A7C15 + key))
    assert permutation(5, 2, 1000).tolist() == expected


def test_extend_key_matches_derive_key() -> None:
    assert extend_key(derive_key(3, RngStream.MODEL, 7), 2) == derive_key(3, RngStream.MODEL, 7, 2)


def test_neighboring_keys_are_unrelated() -> None:
    keys = {
        derive_key(seed, stream, step, rank)
        for seed in range(3)
        for stream in RngStream
        for step in range(50)
        for rank in range(8)
    }
    assert len(keys) == 3 * len(RngStream) * 50 * 8
    ones = np.mean([bin(k).count("1") for k in keys])
    assert 31 < ones < 33, "half of the bits, on average"


@given(st.integers(-(2**63), 2**63), st.integers(0, 10**6), st.integers(1, 500))
def test_each_epoch_is_a_new_permutation(seed: int, epoch: int, samples: int) -> None:
    order = permutation(seed, epoch, samples)
    assert sorted(order.tolist()) == list(range(samples))
    if samples > 20:
        assert order.tolist() != permutation(seed, epoch + 1, samples).tolist()


def test_permutations_are_uniform() -> None:
    """A chi-square test over 4,000 epochs of 8 samples, on which sample comes first."""
    first = np.bincount([int(permutation(1, epoch, 8)[0]) for epoch in range(4000)], minlength=8)
    assert ((first - 500) ** 2 / 500).sum() < 24.3, "99.9 % quantile for 7 degrees of freedom"
