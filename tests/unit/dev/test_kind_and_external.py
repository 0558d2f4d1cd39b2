from pathlib import Path

import yaml

from dev.cluster import external, kind
from dev.cluster.images.build import TARGETS, image_name


def test_kind_nodes_share_one_volume_directory():
    nodes = yaml.safe_load(kind.config(2, Path("/volumes")))["nodes"]
    assert [node["role"] for node in nodes] == ["control-plane", "worker"]
    assert [[mount["hostPath"] for mount in node["extraMounts"]] for node in nodes] == [["/volumes"], ["/volumes"]]


def test_push_instructions_without_registry():
    text = external.push_instructions(["docker"])
    for target in TARGETS:
        assert f"docker tag {image_name(target)} REGISTRY/disttrain-{target}:dev" in text
        assert f"docker push REGISTRY/disttrain-{target}:dev" in text
    assert "set DISTTRAIN_REGISTRY" in text


def test_push_instructions_with_registry():
    text = external.push_instructions(["docker"], "registry.example.com:5000/team/")
    assert "docker push registry.example.com:5000/team/disttrain-operator:dev" in text
    assert "REGISTRY" not in text
