"""The values and roles that the installation and monitoring guides mention exist in the chart."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import yaml

from support.helm import CHART, Render, of_kind

GUIDES = Path(__file__).parents[3] / "docs" / "admin"
TEXT = "".join((GUIDES / page).read_text() for page in ("install.md", "upgrades.md", "monitoring.md"))
VALUES = yaml.safe_load((CHART / "values.yaml").read_text())


def test_documented_values_exist() -> None:
    named = re.findall(r"--set ([\w.]+)=", TEXT) + re.findall(r"`((?:tls|rbac|crds|metrics)\.[\w.]+)(?:=\w+)?`", TEXT)
    assert len(named) > 5
    for path in named:
        node: Any = VALUES
        for part in path.split("."):
            assert part in node, path
            node = node[part]


def test_upgrade_example_sets_image_tag() -> None:
    """Helm reuses the previous values, which include the old tag."""
    install, upgrade = (
        re.findall(rf"^helm {verb} (?:.*\\\n)*.*", TEXT, flags=re.M)[0] for verb in ("install", "upgrade")
    )
    assert "--set image.tag=" in install and "--set image.tag=" in upgrade


def test_documented_roles_exist(render: Render) -> None:
    named = set(re.findall(r"`(disttrain-(?:viewer|editor|cluster-viewer))`", TEXT))
    rendered = {role["metadata"]["name"] for role in of_kind(render(), "ClusterRole")}
    assert named and named <= rendered
