import io
import json
import tarfile

from dev.cluster import busybox
from dev.cluster.images.storage import compute_digest


def _read(archive):
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {member.name: tar.extractfile(member).read() for member in tar.getmembers()}


def test_archive_is_valid_oci_layout():
    files = _read(busybox.oci_archive(b"layer", {"pause": busybox.PAUSE, "tiny": busybox.SHELL}))
    for name, content in files.items():
        if name.startswith("blobs/sha256/"):
            assert compute_digest(content) == "sha256:" + name.rpartition("/")[2]
    index = json.loads(files["index.json"])
    names = [entry["annotations"]["io.containerd.image.name"] for entry in index["manifests"]]
    assert names == ["pause", "tiny"]
    for entry in index["manifests"]:
        manifest = json.loads(files["blobs/sha256/" + entry["digest"].removeprefix("sha256:")])
        assert "blobs/sha256/" + manifest["config"]["digest"].removeprefix("sha256:") in files


def test_images_share_one_layer():
    files = _read(busybox.oci_archive(b"layer", {"pause": busybox.PAUSE, "tiny": busybox.SHELL}))
    assert sum(content == b"layer" for content in files.values()) == 1
