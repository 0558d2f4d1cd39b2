"""A removed command, option or value of a field is refused with its replacement."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from disttrain.sdk.check import add_suggestion
from disttrain.sdk.errors import from_status
from support.api_objects import job
from support.cli import Cli

FIELD = "spec.strategy.compression.method"


@pytest.mark.parametrize(
    ("arguments", "replacement"),
    [
        (("drill", "train", "--fault", "kill-rank"), "disttrain verify"),
        (("drill", "--help"), "kubectl delete pod"),
    ],
)
def test_removed_command_names_its_replacement(cli: Cli, arguments: tuple[str, ...], replacement: str) -> None:
    done = cli(*arguments)
    assert done.code == 2 and f"{arguments[0]}` was removed" in done.err and replacement in done.err


@pytest.mark.parametrize("command", [("explain",), ("run", "--local")], ids=" ".join)
def test_sign_compression_is_refused(cli: Cli, file: Callable[[dict[str, Any]], str], command: tuple[str, ...]) -> None:
    raw = job(entrypoint="my.task:build", strategy={"compression": {"method": "sign"}})
    del raw["spec"]["command"]
    done = cli(*command, "-f", file(raw))
    assert done.code == 2 and f"{FIELD}: sign was removed. Use topK instead" in done.err


def test_server_error_for_sign_compression_gets_replacement() -> None:
    cause = {"field": FIELD, "message": 'Unsupported value: "sign": supported values: "none", "topK"'}
    (error,) = from_status(422, {"details": {"causes": [cause]}}).fields
    assert add_suggestion(error).message == "sign was removed. Use topK instead"
