"""Tests the JSON of a job's page."""

from __future__ import annotations

import pytest

from disttrain.dashboard.views import JobEntry, describe_job
from disttrain.sdk.job import Job
from support.snapshots import NOW


@pytest.mark.parametrize(
    ("pod", "members", "rank"), [("a-1", [0, 1, 2], 2), ("a-1", [0, 3, 2], 2), ("a-3", [0, 1, 3], 4), (None, [0, 1], 0)]
)
def test_lost_pod_links_to_the_log_of_its_first_rank(pod: str | None, members: list[int], rank: int) -> None:
    status = {"members": members, "recovery": {"last": {"incarnation": 1, "class": "PodLost", "pod": pod}}}
    job = Job({"metadata": {"name": "a"}, "spec": {"workers": 3, "processesPerWorker": 2}, "status": status})
    (failure,) = describe_job(JobEntry(id="", job=job, location=""), [], NOW)["failures"]
    assert failure["logRank"] == rank
