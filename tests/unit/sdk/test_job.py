"""The typed view of a job."""

from disttrain.sdk import Job


def test_status_of_earlier_release_is_readable() -> None:
    status = {"state": "Succeeded", "source": {"commit": "abc"}, "checkpoint": {"lastCommitted": {"step": 3}}}
    job = Job({"metadata": {"name": "a", "namespace": "team"}, "spec": {}, "status": status})
    assert (job.state, job.status.source, job.status.checkpoint) == ("Succeeded", None, None)
    assert job.raw["status"].keys() == {"state", "source", "checkpoint"}
