"""Tests which code counts as the user's."""

from __future__ import annotations

import pytest

from disttrain_runtime.system.user_code import is_user_module


@pytest.mark.parametrize(
    ("name", "path", "expected"),
    [
        ("models.net", "/job/models/net.py", True),
        ("net", "/home/me/ml-packages/net.py", True),
        ("__main__", "/venv/lib/python3.11/site-packages/tool/train.py", True),
        ("tool.train", "/venv/lib/python3.11/site-packages/tool/train.py", False),
        ("tool", "/usr/lib/python3/dist-packages/tool.py", False),
        ("json.decoder", "/usr/lib/python3.11/json/decoder.py", False),
        ("disttrain_runtime.worker", "/opt/bundle/lib/disttrain_runtime/worker.py", False),
    ],
)
def test_user_module(name: str, path: str, expected: bool) -> None:
    assert is_user_module(name, path) == expected
