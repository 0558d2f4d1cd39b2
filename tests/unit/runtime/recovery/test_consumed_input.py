"""What counts as input that the steps use up, and when the script's own save then precedes a snapshot."""

import subprocess
from unittest.mock import Mock

import pytest

from disttrain_runtime.rank import script_files
from disttrain_runtime.recovery.restore import completeness
from disttrain_runtime.training_calls.loop_common.outside_input import OutsideInput

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("command", "is_consumed"), [(["echo", "1"], True), ("echo 1", True), (["date"], False), ("date | cat", False)]
)
def test_command_in_each_step_is_input_unless_it_shows_a_status(command, is_consumed):
    step = 0
    watcher = OutsideInput(lambda: step)
    try:
        watcher.describe()
        while (step := step + 1) <= 2:
            subprocess.check_output(command, shell=isinstance(command, str))
        assert watcher.has_consumed() == is_consumed
    finally:
        watcher.close()


@pytest.mark.parametrize(
    ("stage", "call", "loaded_before", "is_given_up"),
    [("", 1, 0, True), ("", 1, 16, True), ("", 1, 1000, False), ("", 2, 0, False), ("stages/tune-1", 1, 0, False)],
)
def test_only_a_new_save_of_the_same_call_precedes_a_snapshot(monkeypatch, stage, call, loaded_before, is_given_up):
    runtime = Mock(**{"config.rank_info.world_size": 1})
    runtime.config.run = Mock(stage=stage, require_exact=False)
    runtime.config.identity = Mock(job_uid="", rules=Mock(allows_incomplete=False))

    def begin(loaded_step):
        monkeypatch.setattr(script_files.current, "get_loaded_step", lambda: loaded_step)
        guard = completeness.CompletenessGuard(runtime, Mock())
        guard.begin(call, 200, str)
        return guard

    saver = begin(loaded_before)
    saver.record_consumed_input()
    begin(1000).inherit(saver.encode_lineage())
    assert runtime.exit_with_failure.called == is_given_up
