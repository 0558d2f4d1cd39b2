"""Reads an image's manifest, configuration and layer directories from buildah's storage.

buildah's overlay driver stores a layer as a plain overlayfs directory, and containerd stores a snapshot the same way.
`load` uses this to turn one into the other.
"""

from __future__ import annotations

import base64
import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dev.cluster.command import ClusterError
from dev.cluster.images import mounted


@dataclass(frozen=True, slots=True)
class Layer:
    """A layer with its OCI diff ID, its chain ID, its parent's chain ID and its directory."""

    diff_id: str
    chain_id: str
    parent: str
    folder: Path


@dataclass(frozen=True, slots=True)
class Image:
    """An image in buildah's storage."""

    id: str
    manifest: bytes
    config: bytes
    layers: tuple[Layer, ...]

    @property
    def digest(self) -> str:
        """The digest of the manifest, which containerd calls the image's target."""
        return compute_digest(self.manifest)


def compute_digest(content: bytes) -> str:
    """Return a digest in the form `sha256:<hex>`."""
    return "sha256:" + hashlib.sha256(content).hexdigest()


def chain_ids(diff_ids: list[str]) -> list[str]:
    """Return the OCI chain IDs of a stack of layers, from bottom to top."""
    chain: list[str] = []
    for diff_id in diff_ids:
        chain.append(compute_digest(f"{chain[-1]} {diff_id}".encode()) if chain else diff_id)
    return chain


def image_id(root: Path, name: str) -> str | None:
    """Return the ID of a named image, or None if it does not exist."""
    for entry in _read(root / "overlay-images" / "images.json"):
        if name in (entry.get("names") or ()):
            return str(entry["id"])
    return None


def read(root: Path, name: str) -> Image:
    """Return a named image with its layers. Raises ClusterError if it is missing or damaged."""
    identity = image_id(root, name)
    if identity is None:
        raise ClusterError(f"the image {name} has not been built: python -m dev.cluster image-build")
    folder = root / "overlay-images" / identity
    manifest = (folder / "manifest").read_bytes()
    wanted = json.loads(manifest)["config"]["digest"]
    config = (folder / f"={base64.b64encode(wanted.encode()).decode()}").read_bytes()
    if compute_digest(config) != wanted:
        raise ClusterError(f"the stored image {name} is damaged: `python -m dev.cluster clean`, then build again")
    diff_ids = [str(item) for item in json.loads(config)["rootfs"]["diff_ids"]]
    image = Image(identity, manifest, config, _layers(root, identity, diff_ids))
    labels = json.loads(config).get("config", {}).get("Labels") or {}
    return _add_layer(image, mounted.get_layer(root)) if mounted.LABEL in labels else image


def _add_layer(image: Image, folder: Path) -> Image:
    """Return the image with a directory as its top layer.

    containerd uses the layer's digest only as a name. The directory changes only in a build, which changes the image's
    ID, so the digest is derived from that ID instead of the contents.
    """
    diff_id = compute_digest(image.id.encode())
    config, manifest = json.loads(image.config), json.loads(image.manifest)
    config["rootfs"]["diff_ids"].append(diff_id)
    config["history"].append({"comment": "the directory that was mounted during the build"})
    content = json.dumps(config).encode()
    manifest["config"] |= {"digest": compute_digest(content), "size": len(content)}
    manifest["layers"].append(manifest["layers"][-1] | {"digest": diff_id})
    layer = Layer(diff_id, chain_ids(config["rootfs"]["diff_ids"])[-1], image.layers[-1].chain_id, folder)
    return Image(image.id, json.dumps(manifest).encode(), content, (*image.layers, layer))


def _layers(root: Path, identity: str, diff_ids: list[str]) -> tuple[Layer, ...]:
    known = {entry["id"]: entry for entry in _read(root / "overlay-layers" / "layers.json")}
    images = {entry["id"]: entry for entry in _read(root / "overlay-images" / "images.json")}
    stack: list[dict[str, Any]] = []
    current = images[identity].get("layer")
    while current:
        stack.insert(0, known[current])
        current = known[current].get("parent")
    stored_ids = [str(entry["diff-digest"]) for entry in stack]
    if stored_ids != diff_ids:
        raise ClusterError(f"the layers of {identity[:12]} in {root} do not match its configuration")
    chain = chain_ids(diff_ids)
    return tuple(
        Layer(diff_id, name, parent, root / "overlay" / entry["id"] / "diff")
        for diff_id, name, parent, entry in zip(diff_ids, chain, ["", *chain], stack, strict=False)
    )


def _read(path: Path) -> list[dict[str, Any]]:
    return list(json.loads(path.read_text())) if path.exists() else []
