"""Tests that a rank takes no memory on another rank's GPU."""

import re

import pytest

from support.harness.local_run import ONE_POD

pytestmark = pytest.mark.torch


def test_each_rank_of_a_trainer_has_one_context(gpus):
    run = gpus.run("contexts", snapshot_steps=1, devices=2, **ONE_POD)
    assert sorted(re.findall(r"CONTEXTS (.*)", run.log)) == ["0 [0]", "1 [1]"]
