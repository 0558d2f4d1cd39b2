import base64
import json

import pytest

from dev.cluster.command import ClusterError
from dev.cluster.images import mounted, storage
from dev.cluster.images.storage import chain_ids, compute_digest

NAME = "local.invalid/disttrain/trainer:dev"


@pytest.fixture
def labels():
    return None


@pytest.fixture
def root(tmp_path, labels):
    """A buildah storage with one image of two layers."""
    diff_ids = [compute_digest(b"lower"), compute_digest(b"upper")]
    config = json.dumps({"rootfs": {"diff_ids": diff_ids}, "config": {"Labels": labels}, "history": [{}, {}]}).encode()
    descriptors = [{"digest": diff_id} for diff_id in diff_ids]
    manifest = json.dumps({"config": {"digest": compute_digest(config)}, "layers": descriptors}).encode()
    folder = tmp_path / "overlay-images" / "abc"
    folder.mkdir(parents=True)
    (folder / "manifest").write_bytes(manifest)
    (folder / f"={base64.b64encode(compute_digest(config).encode()).decode()}").write_bytes(config)
    (tmp_path / "overlay-images" / "images.json").write_text(
        json.dumps([{"id": "abc", "names": [NAME], "layer": "two"}])
    )
    layers = [{"id": "one", "diff-digest": diff_ids[0]}, {"id": "two", "parent": "one", "diff-digest": diff_ids[1]}]
    (tmp_path / "overlay-layers").mkdir()
    (tmp_path / "overlay-layers" / "layers.json").write_text(json.dumps(layers))
    return tmp_path


def test_layers_are_read_bottom_up(root):
    image = storage.read(root, NAME)
    assert [layer.folder for layer in image.layers] == [root / "overlay" / name / "diff" for name in ("one", "two")]
    assert [layer.parent for layer in image.layers] == ["", image.layers[0].chain_id]
    assert image.digest == compute_digest(image.manifest)


@pytest.mark.parametrize("labels", [{mounted.LABEL: mounted.PREFIX}])
def test_mounted_environment_is_top_layer(root):
    image = storage.read(root, NAME)
    manifest, config = json.loads(image.manifest), json.loads(image.config)
    _, below, top = image.layers
    assert (top.folder, top.parent) == (mounted.get_layer(root), below.chain_id)
    assert [layer.chain_id for layer in image.layers] == chain_ids(config["rootfs"]["diff_ids"])
    assert [layer["digest"] for layer in manifest["layers"]] == config["rootfs"]["diff_ids"]
    assert manifest["config"] == {"digest": compute_digest(image.config), "size": len(image.config)}
    assert storage.read(root, NAME) == image


def test_missing_image_suggests_build(root):
    with pytest.raises(ClusterError, match="image-build"):
        storage.read(root, "local.invalid/disttrain/other:dev")


def test_damaged_config_is_detected(root):
    (config,) = (root / "overlay-images" / "abc").glob("=*")
    config.write_bytes(config.read_bytes() + b" ")
    with pytest.raises(ClusterError, match="damaged"):
        storage.read(root, NAME)


def test_mismatched_layers_are_refused(root):
    layers = json.loads((root / "overlay-layers" / "layers.json").read_text())
    layers[0]["diff-digest"] = compute_digest(b"another")
    (root / "overlay-layers" / "layers.json").write_text(json.dumps(layers))
    with pytest.raises(ClusterError, match="layers"):
        storage.read(root, NAME)


def test_chain_ids_follow_oci_spec():
    first, second = compute_digest(b"a"), compute_digest(b"b")
    assert chain_ids([first]) == [first]
    assert chain_ids([first, second]) == [first, compute_digest(f"{first} {second}".encode())]


def test_empty_storage_has_no_images(tmp_path):
    assert storage.image_id(tmp_path, NAME) is None
