"""The recipes, and how one of them is verified."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

from dev.overlays import ensure_overlay
from disttrain_contract.verification import DEFAULT_FAULTS, PlannedFault

SCRIPTS = Path(__file__).parent / "recipes"
RUN_SECONDS = 900
"""One run includes four recoveries, and may have to compile its model."""


@dataclass(frozen=True)
class Recipe:
    """A script in `recipes/`, or the configuration file of a tool.

    Attributes:
        name: The file's name without its suffix.
        packages: The distributions whose versions the table shows.
        program: The tool's command, which gets the configuration file as its last argument.
        variables: The environment variables that the command needs, as `NAME=value`.
        overlay: The overlay with the libraries.
        options: Further options of `disttrain verify`.
    """

    name: str
    packages: tuple[str, ...]
    program: str = "python"
    variables: tuple[str, ...] = ()
    overlay: str = "libraries"
    options: tuple[str, ...] = ()

    @property
    def file(self) -> str:
        """The name of the file in `recipes/`."""
        return self.name + (".py" if self.program == "python" else ".yaml")

    @property
    def description(self) -> str:
        """The first line of the file, which is a docstring or a comment."""
        return (SCRIPTS / self.file).read_text().splitlines()[0].strip('#" .')


RECIPES = (
    Recipe("trl_sft", ("trl", "transformers")),
    Recipe("trl_dpo", ("trl", "transformers")),
    Recipe("trl_grpo", ("trl", "transformers")),
    Recipe("sentence_ranking", ("sentence-transformers", "transformers")),
    Recipe("peft_lora", ("peft", "transformers")),
    Recipe("vit", ("transformers",)),
    Recipe("speech_ctc", ("transformers",)),
    Recipe("mixture_of_experts", ("transformers",)),
    Recipe("trainer_average", ("torch-ema", "transformers")),
    Recipe("trainer_teacher", ("transformers",)),
    Recipe("trainer_webdataset", ("webdataset", "transformers")),
    Recipe("lightning_average", ("lightning",)),
    Recipe("lightning_litdata", ("lightning", "litdata")),
    Recipe("loop_datasets", ("datasets", "torchdata"), options=("--resume-loops",)),
    Recipe("trainer_compile", ("transformers",)),
    Recipe("lightning_cli", ("lightning", "jsonargparse")),
    Recipe(
        "llamafactory_sft",
        ("llamafactory", "transformers"),
        program="llamafactory-cli train",
        # Its overlay has a newer version of datasets than it allows.
        variables=("FORCE_TORCHRUN=1", "NPROC_PER_NODE=2", "DISABLE_VERSION_CHECK=1"),
        overlay="llamafactory",
    ),
    Recipe(
        "swift_sft",
        ("ms-swift", "transformers"),
        program="swift sft",
        variables=("NPROC_PER_NODE=2",),
        overlay="ms-swift",
    ),
    Recipe(
        "axolotl_sft",
        ("axolotl", "transformers"),
        program="axolotl train",
        variables=("AXOLOTL_DO_NOT_TRACK=1",),
        overlay="axolotl",
    ),
    Recipe("timm_mixup", ("timm", "lightning", "torchmetrics")),
    Recipe("lightning_gan", ("lightning",)),
    Recipe("peft_adalora", ("peft", "transformers")),
    Recipe("whisper_best_model", ("transformers",)),
    Recipe("trainer_pruning", ("transformers",)),
    Recipe("loop_lstm", (), options=("--resume-loops",)),
    *(
        Recipe(
            f"megatron_{layout}",
            ("megatron-core",),
            variables=("TORCHDYNAMO_DISABLE=1",),
            overlay="megatron",
            options=("--resume-loops",),
        )
        for layout in ("data", "tensor", "pipeline")
    ),
)


class RecipeError(Exception):
    """A recipe cannot be verified, for example because it fails without a fault."""


def verify_recipe(recipe: Recipe, directory: Path, options: Sequence[str] = ("--baseline",)) -> dict[str, Any]:
    """Return the JSON report of `disttrain verify`. Raises `RecipeError`.

    Args:
        recipe: The recipe.
        directory: Receives a copy of the recipes, and the logs.
        options: The options that choose the faults.
    """
    shutil.copytree(SCRIPTS, directory, dirs_exist_ok=True)
    try:
        overlay = ensure_overlay(recipe.overlay)
    except subprocess.CalledProcessError as error:
        raise RecipeError(f"{recipe.name} cannot be verified, because its libraries failed to install") from error
    inherited = dict(os.environ)
    environment = inherited | {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], str(overlay / "bin")]),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(overlay), inherited.get("PYTHONPATH")])),
        "CUDA_VISIBLE_DEVICES": "",
        "HF_HUB_OFFLINE": "1",
    }
    if (overlay / "bin/python").exists():  # The library has no build for the Python of the CLI.
        environment["PATH"] = os.pathsep.join([str(overlay / "bin"), os.environ["PATH"]])
        environment["PYTHONPATH"] = inherited.get("PYTHONPATH", "")
    if recipe.program != "python":
        subprocess.run(["python", "common_files.py"], cwd=directory, env=environment, check=True)
    # The ranks of one worker share a fork server, so each run imports the libraries only once.
    command = [sys.executable, "-m", "disttrain.cli.main", "verify", "--local", "--processes-per-worker=2",
               f"--timeout={RUN_SECONDS}", "--output=json", *(f"--env={variable}" for variable in recipe.variables),
               *options, *recipe.options, "--", *recipe.program.split(), recipe.file]  # fmt: skip
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    if not done.stdout:
        raise RecipeError(f"{recipe.name} cannot be verified:\n{done.stderr}")
    return json.loads(done.stdout)


def list_cells(report: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the row of each fault in a report, with the conditions of the job and without local paths."""
    conditions = {key: report[key] for key in ("recoveryExact", "recoveryMessage", "recoverable", "recoverableMessage")}
    rows = {row["fault"]: row for row in report["faults"]}
    missing = {"verdict": "Inconclusive", "detail": "the fault was not injected", "method": None, "lostSteps": 0}
    cells = [
        rows.get(fault, {"fault": fault, **missing}) | conditions for fault in (*DEFAULT_FAULTS, PlannedFault.SIGTERM)
    ]
    return json.loads(json.dumps(cells).replace(report["directory"], "."))


def read_versions(recipe: Recipe) -> dict[str, str]:
    """Return the versions of the recipe's packages and of torch."""
    overlay = ensure_overlay(recipe.overlay)
    path = [*map(str, overlay.glob("lib/python3.*/site-packages")), str(overlay), *sys.path]
    names = (*recipe.packages, "torch")
    return {name: next(iter(metadata.distributions(name=name, path=path))).version for name in names}
