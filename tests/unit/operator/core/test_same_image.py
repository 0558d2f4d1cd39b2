"""Tests that all pods of a job run the image with which it began."""

from dataclasses import replace

import pytest

from disttrain_operator.core.actions import DeletePod
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import ImageVersion
from disttrain_operator.core.workers.images import get_pinned_digest
from disttrain_operator.manifests.pod import pin_image
from disttrain_operator.parsing.observe_pod import parse_pod
from support.snapshots import CommandJob, condition, get_assignments, idle, starting

FIRST, OTHER = "sha256:" + "a" * 64, "sha256:" + "b" * 64


def start_job():
    job = CommandJob()
    job.job = replace(job.job, image="model:main", status=starting())
    return job


def pulled(index, digest, **fields):
    return idle(index, image_digest=digest, has_registry_digest=True, **fields)


def test_pod_with_other_digest_is_replaced_before_it_joins():
    job = start_job()
    assert not job.plan(0, pulled(0, FIRST), pulled(1, OTHER)).actions
    decision = job.plan(1, pulled(0, FIRST), pulled(1, OTHER))
    assert [action.uid for action in decision.actions if isinstance(action, DeletePod)] == ["uid-1"]
    assert not any(each.membership for each in get_assignments(decision).values())
    assert get_pinned_digest(job.job) == FIRST
    job.plan(2, pulled(0, FIRST))
    # A node may give the pinned image the digest of its platform's manifest.
    successor = replace(pulled(1, OTHER, is_image_pinned=True), uid="new")
    assert get_assignments(job.plan(3, pulled(0, FIRST), successor))["new"].membership is not None
    assert (job.status.attempts, job.status.warnings) == (0, ())
    assert get_pinned_digest(replace(job.job, image="model:fixed")) is None


@pytest.mark.parametrize(
    ("second", "has_failed"),
    [(idle(1, image_digest=OTHER), True), (idle(1, image_digest=FIRST), False), (pulled(1, OTHER), False)],
)
def test_loaded_image_is_not_pinned(second, has_failed):
    job = start_job()
    decision = job.plan(0, idle(0, image_digest=FIRST), second)
    assert get_pinned_digest(job.job) is None and (job.status.state == "Failed") == has_failed
    assert not has_failed or condition(decision, ConditionType.FAILED).reason == "ImagesDiffer"


@pytest.mark.parametrize(
    ("first", "second", "has_failed"),
    [("", "", True), ("import-1@", "import-2@", True), ("", "other/name@", False), ("other/name@", "", False)],
)
def test_loaded_image_is_compared_only_by_same_kind_of_digest(first, second, has_failed):
    def observe(index, image_id):
        status = {"containerStatuses": [{"name": "trainer", "imageID": image_id}]}
        pod = parse_pod({"spec": {"containers": [{"name": "trainer", "image": "model:main"}]}, "status": status})
        return idle(index, image_digest=pod.image_digest, has_local_image_id=pod.has_local_image_id)

    job = start_job()
    job.plan(0, observe(0, first + FIRST))
    job.plan(1, observe(1, second + OTHER))
    assert (job.status.state == "Failed") == has_failed


def test_digest_of_unknown_kind_is_compared():
    job = start_job()
    job.job = replace(job.job, status=replace(job.status, image=ImageVersion(name="model:main", digest=FIRST)))
    job.plan(0, idle(1, image_digest=OTHER, has_local_image_id=True))
    assert job.status.state == "Failed"


@pytest.mark.parametrize(
    ("image", "repository", "has_registry_digest"),
    [
        ("model:main", "docker.io/library/model@", True),
        ("registry.example:5000/team/model", "docker-pullable://registry.example:5000/team/model@", True),
        ("model:main", "", False),
        ("model:main", "docker.io/library/import-2026-01-01@", False),
    ],
)
def test_only_digest_of_own_repository_can_be_pulled(image, repository, has_registry_digest):
    status = {"containerStatuses": [{"name": "trainer", "imageID": repository + FIRST}]}
    pod = {"spec": {"containers": [{"name": "trainer", "image": image}, {"image": "proxy"}]}, "status": status}
    assert (parse_pod(pod).has_registry_digest, parse_pod(pod).is_image_pinned) == (has_registry_digest, False)
    pinned = pin_image(pod, FIRST)
    assert [each["image"] for each in pinned["spec"]["containers"]] == [f"{image}@{FIRST}", "proxy"]
    assert parse_pod(pinned).is_image_pinned
