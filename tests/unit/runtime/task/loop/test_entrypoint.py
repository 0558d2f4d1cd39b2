"""Tests loading an entrypoint and the errors for a wrong one."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_runtime.errors import EntrypointError, TaskError, classify_failure
from disttrain_runtime.task.loop.entrypoint import build_task, load_builder, parse_arguments

pytestmark = pytest.mark.torch


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty, importable module."""
    monkeypatch.syspath_prepend(str(tmp_path))
    path = tmp_path / f"users_{tmp_path.name}.py"
    path.write_text("")
    return path


def test_arguments_use_signature_types() -> None:
    task = build_task("support.tasks.basic:build", ["--steps", "7", "--batch-size=4", "--norm=false"])
    assert (task.steps, task.batch_size, task.total_steps) == (7, 4, 7)


@pytest.mark.parametrize(
    ("entrypoint", "message"),
    [
        ("support.tasks.basic", "must read `package.module:function`"),
        (":build", "must read"),
        ("no_such_package.task:build", "there is no module 'no_such_package'; put its folder on PYTHONPATH"),
        ("support.no_such:build", "there is no module 'support.no_such'"),
        ("support.tasks.basic:biuld", "has no attribute 'biuld'; functions in it: .*build_ledger"),
        ("support.tasks.basic:__name__", "is a str; it must be a function"),
        ("support.tasks.basic:build_non_task", "returned dict, not a Task"),
    ],
)
def test_wrong_entrypoint_is_explained(entrypoint: str, message: str) -> None:
    with pytest.raises(EntrypointError, match=message) as caught:
        build_task(entrypoint, [])
    failure = classify_failure(caught.value)
    assert (failure.failure_class, failure.exit_code) == ("EntrypointError", 64)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--steps", "many"], "steps"),
        (["--no_such", "1"], "no_such"),
        (["--width=1.5"], "width"),
        (["stray"], "stray"),
    ],
)
def test_bad_argument_error_shows_usage(arguments: list[str], message: str) -> None:
    with pytest.raises(EntrypointError, match=rf"(?s)bad arguments: .*{message}.*usage: support.tasks.basic:build"):
        build_task("support.tasks.basic:build", arguments)


def test_help_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(EntrypointError, match="--help was asked for, so nothing was trained"):
        build_task("support.tasks.basic:build", ["--help"])
    assert "--batch_size" in capsys.readouterr().out


def test_missing_dependency_is_named(module: Path) -> None:
    module.write_text("import no_such_library\n")
    with pytest.raises(EntrypointError, match="needs module 'no_such_library', which is not installed in the image"):
        load_builder(f"{module.stem}:build")


def test_import_error_is_named(module: Path) -> None:
    module.write_text("1 / 0\n")
    with pytest.raises(EntrypointError, match="importing .* raised ZeroDivisionError"):
        load_builder(f"{module.stem}:build")


def test_outage_during_import_is_retried(module: Path) -> None:
    module.write_text("raise ConnectionError('503: service unavailable')\n")
    with pytest.raises(ConnectionError) as caught:
        load_builder(f"{module.stem}:build")
    assert classify_failure(caught.value).failure_class == "Outage"


def test_untyped_argument_is_refused(module: Path) -> None:
    module.write_text("def build(lr):\n    pass\n")
    with pytest.raises(EntrypointError, match="lr"):
        parse_arguments("m:build", load_builder(f"{module.stem}:build"), [])


def test_builder_exception_is_code_error() -> None:
    with pytest.raises(FileNotFoundError) as caught:
        build_task("support.tasks.basic:build_without_data", [])
    assert classify_failure(caught.value).failure_class == "CodeError"


def test_invalid_task_is_task_error() -> None:
    with pytest.raises(TaskError, match="batch_size must be a whole number of at least 1, got 0"):
        build_task("support.tasks.basic:build", ["--batch_size=0"])


def test_load_into_meta_model_is_refused(module: Path) -> None:
    module.write_text(
        "from torch.nn import Linear\n"
        "def build():\n"
        "    Linear(1, 1, device='meta').load_state_dict(Linear(1, 1).state_dict())\n"
    )
    with pytest.raises(TaskError, match="loads weights or an adapter into a model on the meta device"):
        build_task(f"{module.stem}:build", [])


@pytest.mark.slow
def test_saved_adapter_on_meta_model_is_refused(module: Path) -> None:
    pytest.importorskip("peft")
    module.write_text(
        "import peft, torch\n"
        "from support.tasks.hub_models import make_model\n"
        "def build(folder: str):\n"
        "    make_model('lora').save_pretrained(folder)\n"
        "    with torch.device('meta'):\n"
        "        base = make_model('llama')\n"
        "    peft.PeftModel.from_pretrained(base, folder, is_trainable=True)\n"
    )
    with pytest.raises(TaskError, match="on the meta device, which discards them"):
        build_task(f"{module.stem}:build", [f"--folder={module.parent / 'adapter'}"])
