"""The chart contains the repository's CRD, upgrades it and keeps it on uninstall."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from support.helm import CHART, Render, of_kind

SOURCE = Path(__file__).parents[3] / "crds"


def strip_metadata(crd: dict[str, Any]) -> dict[str, Any]:
    """Return a CRD without the labels and annotations that the chart adds."""
    metadata = {k: v for k, v in crd["metadata"].items() if k not in ("labels", "annotations")}
    return crd | {"metadata": metadata}


def test_chart_has_crd_as_regular_file() -> None:
    """Flux drops symbolic links and would install the chart without the CRD."""
    assert {link.resolve() for link in SOURCE.iterdir()} == set((CHART / "files" / "crds").iterdir())
    assert not [file for file in CHART.rglob("*") if file.is_symlink()]


def test_rendered_crd_matches_repository(render: Render) -> None:
    rendered = [strip_metadata(crd) for crd in of_kind(render(), "CustomResourceDefinition")]
    assert rendered == [strip_metadata(yaml.safe_load(p.read_text())) for p in sorted(SOURCE.glob("*.yaml"))]


def test_crd_is_template_with_keep_policy(render: Render) -> None:
    assert not (CHART / "crds").exists()  # Helm never upgrades the files in that directory.
    for keep, expected in ((True, {"helm.sh/resource-policy": "keep"}), (False, None)):
        crds = of_kind(render(**{"crds.keep": keep}), "CustomResourceDefinition")
        assert [crd["metadata"].get("annotations") for crd in crds] == [expected] * 3


def test_crds_can_be_disabled(render: Render) -> None:
    assert not of_kind(render(**{"crds.enabled": False}), "CustomResourceDefinition")
