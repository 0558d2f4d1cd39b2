"""The manifests and the `disttrain` commands in the documentation are valid."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from benchmarks.faults.comparison import format_table, parse_outcomes
from disttrain.api.crd import structural
from disttrain.api.spec import DistTrainJobSpec
from disttrain.cli.main import app
from support.cli import run_cli
from support.documentation import DOCS, ROOT, list_code_blocks, read_quickstart_blocks

PAGES = [
    ROOT / "README.md",
    *sorted(
        path
        for path in DOCS.rglob("*.md")
        if path.parent.name != "design" and not path.read_text().startswith("<!-- Generated")
    ),
    *sorted((ROOT / "examples").glob("*/README.md")),
]


def list_manifests(page: Path, kind: str) -> list[dict[str, Any]]:
    blocks = (block for block in list_code_blocks(page, "yaml") if re.search(rf"^kind: {kind}$", block, re.MULTILINE))
    return [document for block in blocks for document in yaml.safe_load_all(block) if document["kind"] == kind]


def list_commands(page: Path) -> Iterator[list[str]]:
    """Yield the arguments of the page's `disttrain` commands, up to a comment, a pipe or a redirection."""
    for block in list_code_blocks(page, "sh"):
        for line in re.findall(r"^disttrain (\w.*)", block.replace("\\\n", " "), re.MULTILINE):
            yield shlex.split(re.split(r" (?:\||>|&&) ", line)[0], comments=True)


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if list_manifests(page, "DistTrainJob")],
    ids=lambda page: str(page.relative_to(ROOT)),
)
def test_manifests_are_accepted(page: Path, capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """`explain` applies the schema, the CEL rules and the operator's check of the launch line."""
    for manifest in list_manifests(page, "DistTrainJob"):
        (tmp_path / "job.yaml").write_text(yaml.safe_dump_all([manifest, *list_manifests(page, "ClusterTrainRuntime")]))
        result = run_cli(["explain", "--offline", "-f", str(tmp_path / "job.yaml")], capfd)
        assert result.code == 0, result.err


def test_migrated_pytorchjob_is_equivalent() -> None:
    page = DOCS / "migrate" / "pytorchjob.md"
    (before,), (after,) = (
        [job["spec"] for job in list_manifests(page, kind)] for kind in ("PyTorchJob", "DistTrainJob")
    )
    replicas = before["pytorchReplicaSpecs"]
    (container,) = replicas["Worker"]["template"]["spec"]["containers"]
    assert after["workers"] == sum(replica["replicas"] for replica in replicas.values())
    assert after["processesPerWorker"] == int(before["nprocPerNode"])
    assert all(after[field] == container[field] for field in ("image", "env", "resources"))
    assert after["command"][:-1] == container["command"][:-1]


def test_migrated_trainjob_is_equivalent() -> None:
    page = DOCS / "migrate" / "trainjob.md"
    (before,), (after,) = ([job["spec"] for job in list_manifests(page, kind)] for kind in ("TrainJob", "DistTrainJob"))
    renamed = {"numNodes": "workers", "numProcPerNode": "processesPerWorker", "resourcesPerNode": "resources"}
    assert {name: after[renamed.get(name, name)] for name in before["trainer"]} == before["trainer"]


def test_mentioned_spec_fields_exist() -> None:
    spec, unknown = structural(DistTrainJobSpec), []
    for page in PAGES:
        for path in re.findall(r"`spec\.([\w.]+\w)", page.read_text()):
            schema = spec
            for name in path.split("."):
                if schema.get("x-kubernetes-preserve-unknown-fields") and "properties" not in schema:
                    break  # The rest of the path belongs to Kubernetes.
                schema = schema.get("items", schema).get("properties", {}).get(name, {})
            if not schema:
                unknown.append(f"{page.relative_to(ROOT)}: spec.{path}")
    assert unknown == []


def test_commands_use_existing_options() -> None:
    commands, unknown = typer.main.get_command(app).commands, []
    lines = [(page, arguments) for page in PAGES for arguments in list_commands(page)]
    assert len(lines) > 20
    for page, (name, *arguments) in lines:
        known = {"--help"} | {option for p in commands[name].params for option in (*p.opts, *p.secondary_opts)}
        own = arguments[: arguments.index("--")] if "--" in arguments else arguments
        options = {word.partition("=")[0] for word in own if re.match(r"--?[A-Za-z]", word)}
        unknown += [f"{page.relative_to(ROOT)}: disttrain {name} {option}" for option in options - known]
    assert unknown == []


def test_readme_has_the_latest_results() -> None:
    targets = json.loads((ROOT / "benchmarks/results/targets.json").read_text())
    for name in ("quiet_goodput", "script_time_to_loss"):
        cells = f"| {targets[name]['ours']} | {targets[name]['baseline']} |"
        assert cells in (ROOT / "README.md").read_text(), f"copy the result of {name} into the README's table"


def test_readme_has_the_latest_comparison() -> None:
    outcomes = parse_outcomes((ROOT / "benchmarks/results/rivals.json").read_text())
    assert format_table(outcomes) in (ROOT / "README.md").read_text()


def test_every_quickstart_command_is_tested() -> None:
    """The local and the cluster test of the quickstart run these blocks."""
    blocks = read_quickstart_blocks()
    files, local = {"train.py", "requirements.txt"}, {"local", "local-dashboard"}
    assert set(blocks) == files | local | {"run", "bucket", "kill", "dashboard", "download", "clean"}
    commands = [block for block in list_code_blocks(DOCS / "quickstart.md", "sh") if block.startswith("disttrain")]
    assert set(commands) <= set(blocks.values())
