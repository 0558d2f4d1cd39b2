"""Tests the choice of a run's storage."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain.sdk.errors import BadInput
from disttrain.sdk.run.storage import build_claim, choose_storage
from disttrain_operator.manifests import claim
from disttrain_operator.parsing.observe import parse_job
from support.api_objects import job

KIND, EBS, EFS = "rancher.io/local-path", "ebs.csi.aws.com", "efs.csi.aws.com"
GCE, FILESTORE = "pd.csi.storage.gke.io", "filestore.csi.storage.gke.io"
AZURE_DISK, AZURE_FILES = "disk.csi.azure.com", "file.csi.azure.com"
AZURE_NFS = {"metadata": {"name": "other-nfs"}, "provisioner": AZURE_FILES, "parameters": {"protocol": "nfs"}}
MANY, ONCE = "ReadWriteMany", "ReadWriteOnce"


def list_classes(default: str | None, other: str | None = None) -> list[dict[str, Any]]:
    annotations = {"storageclass.kubernetes.io/is-default-class": "true"}
    classes = [{"metadata": {"name": "standard", "annotations": annotations}, "provisioner": default}]
    return [c for c in (*classes, {"metadata": {"name": "other"}, "provisioner": other}) if c["provisioner"]]


@pytest.mark.parametrize(
    ("classes", "requested", "pods", "expected"),
    [
        (list_classes(KIND), {}, 2, (None, ONCE, False)),
        (list_classes(EFS), {}, 2, (None, MANY, False)),
        (list_classes(EBS, EFS), {}, 2, ("other", MANY, False)),
        (list_classes(EBS, EFS), {}, 1, (None, ONCE, False)),
        (list_classes(EBS, EFS), {"storageClassName": "standard"}, 2, ("standard", ONCE, False)),
        (list_classes(None, EFS), {}, 1, ("other", MANY, False)),
        (list_classes(GCE, FILESTORE), {}, 2, (None, ONCE, False)),
        (list_classes(GCE, FILESTORE), {"storageClassName": "other"}, 2, ("other", MANY, False)),
        (list_classes(AZURE_DISK, AZURE_FILES), {}, 2, (None, ONCE, False)),
        ([*list_classes(AZURE_DISK, AZURE_FILES), AZURE_NFS], {}, 2, ("other-nfs", MANY, False)),
        (list_classes(AZURE_DISK, AZURE_FILES), {"storageClassName": "other"}, 2, ("other", MANY, False)),
        (list_classes("example.com/unknown"), {}, 2, (None, MANY, True)),
        (None, {}, 2, (None, MANY, True)),
        (None, {"accessModes": [ONCE]}, 2, (None, ONCE, False)),
    ],
)
def test_choice(classes: Any, requested: dict[str, Any], pods: int, expected: tuple[Any, ...]) -> None:
    choice = choose_storage({"size": "1Gi", **requested}, pods, classes)
    assert (choice.volume.get("storageClassName"), *choice.volume["accessModes"], choice.is_guess) == expected


def test_missing_class_is_refused() -> None:
    with pytest.raises(BadInput, match="no default StorageClass"):
        choose_storage({"size": "1Gi"}, 1, list_classes(None, EBS))
    with pytest.raises(BadInput, match="no StorageClass 'typo'"):
        choose_storage({"size": "1Gi", "storageClassName": "typo"}, 1, list_classes(EBS))


def test_claim_equals_that_of_operator() -> None:
    volume = {"size": "2Gi", "accessModes": [ONCE], "storageClassName": "fast"}
    parsed = parse_job(job(checkpoint={"volume": volume}) | {"metadata": {"name": "a", "namespace": "ml", "uid": "u"}})
    assert parsed.spec.claim is not None
    expected = claim.build_claim(parsed, parsed.spec.claim)
    del expected["metadata"]["namespace"]
    assert build_claim("a", volume) == expected
