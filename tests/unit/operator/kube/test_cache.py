"""Tests that the cache stays consistent when watch events and write responses arrive out of order."""

from __future__ import annotations

from disttrain_operator.kube.cache import MAX_TOMBSTONES, Cache, is_older
from support.raw_objects import ended, make_raw_job, make_raw_pod

KEY = ("team", "mnist")


def test_late_watch_event_does_not_undo_write() -> None:
    cache = Cache()
    cache.update_job(make_raw_job(version="9"))
    cache.update_job(make_raw_job(version="10", status={"incarnation": 2}))  # The response to a write.
    cache.update_job(make_raw_job(version="9", status={"incarnation": 1}))  # A late watch event.
    cached = cache.job(KEY)
    assert cached is not None and (cached.version, cached.job.status.incarnation) == ("10", 2)


def test_only_numeric_versions_are_ordered() -> None:
    assert not is_older("a", "b") and not is_older("b", "a") and not is_older("", "9")
    assert is_older("9", "10"), "as numbers, not as text"


def test_late_response_does_not_revive_deleted_pod() -> None:
    cache = Cache()
    cache.update_pod(make_raw_pod(uid="a", version="5"))
    assert cache.delete_pod("a") == KEY
    cache.update_pod(make_raw_pod(uid="a", version="6", deleting=True))
    assert cache.pods(KEY, "job-uid") == ()


def test_late_response_does_not_revive_deleted_job() -> None:
    cache = Cache()
    cache.update_job(make_raw_job(uid="a"))
    cache.delete_job("a")
    cache.update_job(make_raw_job(uid="a"))
    assert cache.job(KEY) is None


def test_job_deletion_spares_successor() -> None:
    cache = Cache()
    cache.update_job(make_raw_job(uid="old", version="1"))
    cache.update_job(make_raw_job(uid="new", version="5"))
    cache.delete_job("old")
    cached = cache.job(KEY)
    assert cached is not None and cached.job.uid == "new"


def test_pod_deletion_spares_successor() -> None:
    cache = Cache()
    cache.update_pod(make_raw_pod(uid="old", version="1"))
    cache.update_pod(make_raw_pod(uid="new", version="5"))
    cache.delete_pod("old")
    assert [p.uid for p in cache.pods(KEY, "job-uid")] == ["new"]
    assert cache.key_of_pod("new") == KEY and cache.key_of_pod("old") is None


def test_pod_of_another_owner_is_foreign() -> None:
    cache = Cache()
    cache.update_pod(make_raw_pod(0, owner="job-uid"))
    cache.update_pod(make_raw_pod(1, owner="older-uid"))
    cache.update_pod(make_raw_pod(2, owner=None))
    assert [p.foreign for p in cache.pods(KEY, "job-uid")] == [False, True, True]


def test_pod_without_job_label_is_ignored() -> None:
    found = make_raw_pod()
    found["metadata"]["labels"] = {}
    assert Cache().update_pod(found) is None


def test_pod_may_arrive_before_its_job() -> None:
    cache = Cache()
    cache.update_pod(make_raw_pod(container=ended(1)))
    cache.update_job(make_raw_job())
    assert cache.pods(KEY, "job-uid")[0].exit is not None


def test_tombstones_are_bounded() -> None:
    cache = Cache()
    for number in range(MAX_TOMBSTONES + 10):
        cache.delete_pod(f"uid-{number}")
    assert len(cache._tombstones) == MAX_TOMBSTONES


def test_deleted_objects_leave_no_entries() -> None:
    cache = Cache()
    cache.update_job(make_raw_job())
    for index in range(3):
        cache.update_pod(make_raw_pod(index))
    for index in range(3):
        cache.delete_pod(f"uid-{index}")
    cache.delete_job("job-uid")
    assert not cache._jobs and not cache._pods and not cache._key_of_pod and not cache._key_of_job
