import pytest

from dev.cluster.render import PROVISIONER, SHARED_CLASS, SIZED_CLASS
from dev.cluster.volumes import CreateVolume, RemoveVolume, parse_quantity, plan

ROOT = "/volumes"


def claim(name="data", uid="0123456789abcdef", **spec):
    return {
        "metadata": {"name": name, "namespace": "team", "uid": uid},
        "spec": {
            "storageClassName": SHARED_CLASS,
            "accessModes": ["ReadWriteMany"],
            "resources": {"requests": {"storage": "64Mi"}},
            **spec,
        },
    }


def volume(name="pvc-0123456789abcdef", phase="Bound", policy="Delete", provisioner=PROVISIONER):
    return {
        "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": provisioner}},
        "spec": {"hostPath": {"path": f"{ROOT}/x"}, "persistentVolumeReclaimPolicy": policy},
        "status": {"phase": phase},
    }


def test_pending_claim_gets_bound_volume():
    (action,) = plan([claim()], [], ROOT)
    assert isinstance(action, CreateVolume)
    spec = action.object["spec"]
    assert action.size == 64 * 2**20
    assert spec["claimRef"]["uid"] == "0123456789abcdef"
    assert spec["accessModes"] == ["ReadWriteMany"]
    assert spec["hostPath"]["path"] == action.folder == f"{ROOT}/team_data_01234567"


def test_provisioned_claim_needs_no_action():
    assert plan([claim()], [volume()], ROOT) == []
    assert plan([claim(volumeName="pvc-1")], [], ROOT) == []


def test_recreated_claim_gets_new_directory():
    (first,) = plan([claim(uid="a" * 16)], [], ROOT)
    (second,) = plan([claim(uid="b" * 16)], [], ROOT)
    assert first.folder != second.folder


@pytest.mark.parametrize(
    "other",
    [claim(storageClassName="fast"), claim(storageClassName=None), claim(volumeMode="Block")],
    ids=["another class", "no class", "a raw device"],
)
def test_unsupported_claims_are_ignored(other):
    assert plan([other], [], ROOT) == []


def test_released_volume_is_removed():
    assert plan([], [volume(phase="Released")], ROOT) == [RemoveVolume("pvc-0123456789abcdef", f"{ROOT}/x")]


def test_retained_and_foreign_volumes_are_kept():
    assert plan([], [volume(phase="Released", policy="Retain")], ROOT) == []
    assert plan([], [volume(phase="Released", provisioner="somebody.else")], ROOT) == []
    assert plan([], [volume(phase="Bound")], ROOT) == []


def test_terminating_claim_gets_no_volume():
    terminating = claim(storageClassName=SIZED_CLASS)
    terminating["metadata"]["deletionTimestamp"] = "2030-01-01T00:00:00Z"
    assert plan([terminating], [], ROOT) == []


@pytest.mark.parametrize(
    ("quantity", "size"), [("64Mi", 64 * 2**20), ("2G", 2 * 10**9), ("1.5Gi", 3 * 2**29), ("1000", 1000)]
)
def test_quantities_are_parsed(quantity, size):
    assert parse_quantity(quantity) == size


def test_invalid_quantity_is_refused():
    with pytest.raises(ValueError, match="64Mi"):
        parse_quantity("much")
