"""Buddy copies under a real memory limit."""

from __future__ import annotations

import re

import pytest

pytest.importorskip("torch")


from support.harness.gloo_group import run_on_ranks
from support.harness.limits import temporary_cgroup
from support.scenarios.memory_limits import MEBIBYTE, copy_under_limit

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def run_under_limit(mebibytes: int, **options: int) -> tuple[str, str, int]:
    with temporary_cgroup() as cgroup:
        cgroup.limit_memory(mebibytes * MEBIBYTE)
        first, second = run_on_ranks(2, copy_under_limit, cgroup, options)
    assert first[:2] == second[:2]
    return first


def test_copies_that_do_not_fit_name_a_sufficient_limit() -> None:
    """The copies of one rank would fit, and those of both would get a rank killed."""
    obstacle, _, _ = run_under_limit(350)
    needed = re.search(r"take 257Mi in the container of rank \d, which has 350Mi .* need (\d+)Mi", obstacle)
    assert needed, obstacle
    assert run_under_limit(int(needed[1]) + 10)[:2] == ("", "")


@pytest.mark.more
def test_earlier_peak_counts() -> None:
    assert "would need" in run_under_limit(700, peak=200)[0]


@pytest.mark.more
def test_copies_are_freed_when_use_grows() -> None:
    before, after, used = run_under_limit(700, growth=160)
    assert not before and "would need" in after
    assert used < 400 * MEBIBYTE


@pytest.mark.more
def test_replica_keeps_no_shard_that_does_not_fit() -> None:
    assert "take 129Mi" in run_under_limit(230, shards=1)[0]
