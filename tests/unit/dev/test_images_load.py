import json
from pathlib import Path

from dev.cluster.images.load import get_upper_dir, list_unnamed

LISTING = """
REF                            TYPE                                       DIGEST       SIZE    PLATFORMS   LABELS
local.invalid/disttrain/app:dev application/vnd.oci.image.manifest.v1+json sha256:new   1.9 MiB linux/amd64 a=b
sha256:config-new              application/vnd.oci.image.manifest.v1+json sha256:new   1.9 MiB linux/amd64 a=b
sha256:config-old              application/vnd.oci.image.manifest.v1+json sha256:old   1.9 MiB linux/amd64 a=b
""".strip()


def test_only_unnamed_images_are_pruned():
    assert list_unnamed(LISTING) == ["sha256:config-old"]


def test_lowest_layer_uses_bind_source():
    assert get_upper_dir(json.dumps([{"Type": "bind", "Source": "/s/1/fs", "Options": ["rw"]}])) == Path("/s/1/fs")


def test_upper_layer_uses_upperdir():
    mount = {
        "Type": "overlay",
        "Source": "overlay",
        "Options": ["workdir=/s/2/work", "upperdir=/s/2/fs", "lowerdir=/s/1/fs"],
    }
    assert get_upper_dir(json.dumps([mount])) == Path("/s/2/fs")
