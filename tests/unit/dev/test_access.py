"""A shell and `dev.access` interpret the output of `dev.cluster env` identically."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from dev.access import apply_exports, image
from dev.cluster import cli

LOCAL_IMAGE = "local.invalid/disttrain/trainer:dev"
UNSAFE_PATH = "/tmp/a b/$(touch owned)/it's;x"


def test_shell_and_parser_agree_on_special_characters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("KUBECONFIG", UNSAFE_PATH)
    monkeypatch.setenv("DISTTRAIN_CLUSTER", "external")
    monkeypatch.setenv("DISTTRAIN_CACHE", "/tmp/c d")
    cli.env()
    printed = capsys.readouterr().out
    shell = subprocess.run(
        ["sh", "-c", f'{printed}\nprintf "%s\\n%s" "$KUBECONFIG" "$PATH"'],
        env={"PATH": "/usr/bin:/bin"}, cwd=tmp_path, capture_output=True, text=True, check=True,
    ).stdout  # fmt: skip
    assert shell == f"{UNSAFE_PATH}\n/tmp/c d/bin:/usr/bin:/bin"
    env = apply_exports(printed, {"PATH": "/usr/bin:/bin"})
    assert f"{env['KUBECONFIG']}\n{env['PATH']}" == shell
    assert not list(tmp_path.iterdir()), "the shell must not execute the value"


def environment_with(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], **variables: str
) -> dict[str, str]:
    for name in ("KUBECONFIG", "DISTTRAIN_CLUSTER", "DISTTRAIN_REGISTRY"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    cli.env()
    return apply_exports(capsys.readouterr().out, os.environ)


def test_external_cluster_requires_registry(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DISTTRAIN_TRAINER_IMAGE", LOCAL_IMAGE)  # left over from another cluster in the same shell
    without_registry = environment_with(monkeypatch, capsys, KUBECONFIG="/theirs")
    with pytest.raises(SystemExit, match="set DISTTRAIN_REGISTRY to it"):
        image("trainer", without_registry)
    named = environment_with(monkeypatch, capsys, KUBECONFIG="/theirs", DISTTRAIN_REGISTRY="r.example.com:5000/team")
    assert image("trainer", named) == "r.example.com:5000/team/disttrain-trainer:dev"
    assert image("operator", named) == "r.example.com:5000/team/disttrain-operator:dev"


def test_local_cluster_uses_default_image_names(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    env = environment_with(monkeypatch, capsys, DISTTRAIN_CLUSTER="local", DISTTRAIN_REGISTRY="r.example.com")
    assert image("trainer", env) == LOCAL_IMAGE
