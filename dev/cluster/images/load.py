"""Loads a built image into a node's containerd without copying its layers.

Exporting, importing and unpacking would write the 5.6 GB of PyTorch three times and take four minutes. Instead, each
layer becomes a containerd snapshot whose files are hard links into buildah's storage. Further nodes cost no space, and
a code change adds only the small top layers. The final import finds all layers unpacked and needs only the manifest and
configuration.
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from dev.cluster import busybox
from dev.cluster.command import ClusterError, run
from dev.cluster.images import storage
from dev.cluster.images.build import ALL_TARGETS, Buildah, image_name
from dev.cluster.images.storage import Image, Layer
from dev.cluster.node import ctr
from dev.cluster.paths import Paths
from dev.cluster.progress import print_line, step

# ctr uses this label to protect committed snapshots from garbage collection. It is removed once the image refers to the
# snapshot, or old layers would never be collected.
GC_ROOT_LABEL = "containerd.io/gc.root"


def load_built(paths: Paths, nodes: list[str], *, must_exist: bool) -> None:
    """Load the built images into the nodes. With `must_exist`, a missing operator image is an error."""
    root = Buildah(paths).storage
    for build_target in ALL_TARGETS:
        name = image_name(build_target)
        if not (must_exist and build_target == "operator") and storage.image_id(root, name) is None:
            continue
        image = storage.read(root, name)
        for node in nodes:
            if get_target_digest(ctr(paths, node), name) == image.digest:
                print_line(f"  ✓ {node} has image {build_target}")
                continue
            with step(f"image {build_target} → {node}") as current:
                new_layers = load(paths, node, name, image)
                current.note = f"{new_layers} of {len(image.layers)} layers were new"


def load(paths: Paths, node: str, name: str, image: Image) -> int:
    """Load an image into a node under `name`, and return the number of layers that the node did not have."""
    prefix = ctr(paths, node)
    if get_target_digest(prefix, name) == image.digest:
        return 0
    existing = set(run([*prefix, "snapshots", "list"]).split())
    new_layers = [layer for layer in image.layers if layer.chain_id not in existing]
    for layer in new_layers:
        _snapshot(prefix, layer)
    _import(prefix, name, image)
    busybox.pin(paths, node, name)
    for layer in new_layers:
        run([*prefix, "snapshots", "label", layer.chain_id, f"{GC_ROOT_LABEL}="])
    prune(prefix)
    return len(new_layers)


def prune(prefix: list[str]) -> None:
    """Remove replaced images, which the CRI plugin still refers to by ID."""
    if unnamed := list_unnamed(run([*prefix, "images", "list"])):
        run([*prefix, "images", "remove", *unnamed])


def list_unnamed(listing: str) -> list[str]:
    """Return the ID references of images that have no name, from the output of `ctr images list`."""
    rows = [(fields[0], fields[2]) for text in listing.splitlines()[1:] if len(fields := text.split()) > 2]
    named = {digest for name, digest in rows if not name.startswith("sha256:")}
    return [name for name, digest in rows if name.startswith("sha256:") and digest not in named]


def get_target_digest(prefix: list[str], name: str) -> str | None:
    """Return the manifest digest of the node's image with this name, or None."""
    for text in run([*prefix, "images", "list", f"name=={name}"]).splitlines()[1:]:
        fields = text.split()
        if fields and fields[0] == name:
            return fields[2]
    return None


def get_upper_dir(mounts: str) -> Path:
    """Return the writable directory of an active snapshot, from the mounts that containerd prints as JSON."""
    mount = json.loads(mounts)[0]
    if mount["Type"] == "bind":  # The lowest layer needs no overlay.
        return Path(mount["Source"])
    options = dict(option.partition("=")[::2] for option in mount["Options"])
    return Path(options["upperdir"])


def _snapshot(prefix: list[str], layer: Layer) -> None:
    """Create the snapshot of one layer: prepare it, fill it with hard links and commit it."""
    key = f"disttrain-{layer.chain_id.removeprefix('sha256:')[:24]}"
    run([*prefix, "snapshots", "remove", key], check=False)  # An interrupted attempt may have left one.
    parent = [layer.parent] if layer.parent else []
    folder = get_upper_dir(run([*prefix, "snapshots", "prepare", "--mounts", key, *parent]))
    run(_link_command(layer.folder, folder))
    run([*prefix, "snapshots", "commit", layer.chain_id, key])


def _link_command(source: Path, target: Path) -> list[str]:
    """Return a command that copies a tree as hard links.

    buildah leaves its overlay directory mounted on itself, and hard links cannot cross mounts even within one file
    system. The command therefore runs in a mount namespace without that mount.
    """
    overlay = source.parents[1] if source.name == "diff" else source  # The mounted layer is not in that directory.
    script = 'umount --recursive "$0" 2> /dev/null || true; exec cp --archive --link --no-target-directory "$1" "$2"'
    return [
        "unshare",
        "--mount",
        "--propagation",
        "private",
        "sh",
        "-c",
        script,
        str(overlay),
        str(source),
        str(target),
    ]


def _import(prefix: list[str], name: str, image: Image) -> None:
    manifest = json.loads(image.manifest)
    blobs = {image.digest: image.manifest, manifest["config"]["digest"]: image.config}
    entry = {
        "mediaType": manifest.get("mediaType", "application/vnd.oci.image.manifest.v1+json"),
        "digest": image.digest,
        "size": len(image.manifest),
        "annotations": {"io.containerd.image.name": name},
    }
    archive = busybox.archive(blobs, [entry])
    # Since containerd 1.7 the daemon imports by default, but only ctr's local import skips unpacked layers.
    local = ["--local"] if "--local" in run([*prefix, "images", "import", "--help"]) else []
    process = subprocess.run([*prefix, "images", "import", *local, "-"], input=archive, capture_output=True)
    if process.returncode != 0:
        raise ClusterError(f"importing {name} failed: {process.stderr.decode(errors='replace')}")
