"""The steps after `resumeFromStep` are not compared with those that the user has abandoned."""

from unittest.mock import Mock

import pytest

from disttrain_runtime.recovery import completeness
from disttrain_runtime.recovery.lineage import Lineage

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("saver", "chosen_step", "is_compared"),
    [("earlier", 20, False), ("earlier", None, True), ("new", 20, True), ("new", 10, True)],
)
def test_only_the_abandoned_steps_are_not_compared(monkeypatch, saver, chosen_step, is_compared):
    def begin(job_uid):
        monkeypatch.setattr(completeness, "_describe_program", lambda _: Lineage(job_uid=job_uid))
        runtime = Mock()
        runtime.config.run = Mock(stage="", require_exact=False, checkpoint=Mock(resume_from_step=chosen_step))
        runtime.config.identity = Mock(job_uid=job_uid, rules=Mock(allows_incomplete=False))
        guard = completeness.CompletenessGuard(runtime, Mock())
        guard.begin(1, 20, str)
        return guard

    assert begin("new").inherit(begin(saver).encode_lineage()) == is_compared
