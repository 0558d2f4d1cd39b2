"""`make install` never overwrites a release that someone else installed."""

from __future__ import annotations

import pytest

from dev.install import ANNOTATION, check_release_is_managed


def test_foreign_release_is_refused() -> None:
    for values in ({}, {"watchNamespaces": ["team-a"]}, {"podAnnotations": None}):
        with pytest.raises(SystemExit, match="point KUBECONFIG at a test cluster, or remove the release"):
            check_release_is_managed(values)


def test_development_or_missing_release_is_accepted() -> None:
    check_release_is_managed({"podAnnotations": {ANNOTATION: "0123"}})
    check_release_is_managed(None)
