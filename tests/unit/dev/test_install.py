"""The operator is installed for tests, and never over one that somebody works with."""

from __future__ import annotations

import pytest
from dev.install import ANNOTATION, require_ours


def test_an_operator_of_somebody_else_stays_as_it_is() -> None:
    for theirs in ({}, {"watchNamespaces": ["team-a"]}, {"podAnnotations": None}):
        with pytest.raises(SystemExit, match="name a test cluster in KUBECONFIG, or remove it"):
            require_ours(theirs)


def test_ours_is_upgraded_and_none_is_made() -> None:
    require_ours({"podAnnotations": {ANNOTATION: "0123"}})
    require_ours(None)
