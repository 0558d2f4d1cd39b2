"""The manifests and the `disttrain` commands in the documentation are valid."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from disttrain.cli.main import app
from disttrain_api.crd import structural
from disttrain_api.schema import EDITABLE, IMMUTABLE
from disttrain_api.spec import DistTrainJobSpec
from support.cli import run_cli
from support.documentation import DOCS, QUICKSTART, README, ROOT, list_code_blocks, read_marked_blocks

PAGES = [
    README,
    *sorted(
        path
        for path in DOCS.rglob("*.md")
        if path.parent.name != "design" and not path.read_text().startswith("<!-- Generated")
    ),
    *sorted((ROOT / "examples").rglob("README.md")),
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


def test_partial_manifests_are_accepted(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """A block that begins with `spec:` shows some fields of a job, so the fields that it leaves out are added."""
    blocks = [block for page in PAGES for block in list_code_blocks(page, "yaml") if block.startswith("spec:")]
    assert len(blocks) > 10
    for block in blocks:
        spec = {"image": "example", "checkpoint": {"volume": {"size": "1Gi"}}} | yaml.safe_load(block)["spec"]
        if "command" not in spec and "recovery" in spec:
            spec["command"] = ["python", "train.py"]
        elif "command" not in spec:
            spec.setdefault("entrypoint", "task:build")
        job = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": {"name": "a"}, "spec": spec}
        (tmp_path / "job.yaml").write_text(yaml.safe_dump(job))
        result = run_cli(["explain", "--offline", "-f", str(tmp_path / "job.yaml")], capfd)
        assert result.code == 0, block + result.err


def read_migration(kind: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the spec of another operator's job, and the spec that replaces it."""
    blocks = read_marked_blocks(DOCS / "migrate.md")
    return yaml.safe_load(blocks[kind])["spec"], yaml.safe_load(blocks[f"from-{kind}"])["spec"]


def test_migrated_pytorchjob_is_equivalent() -> None:
    before, after = read_migration("pytorchjob")
    replicas = before["pytorchReplicaSpecs"]
    (container,) = replicas["Worker"]["template"]["spec"]["containers"]
    assert after["workers"] == sum(replica["replicas"] for replica in replicas.values())
    assert after["processesPerWorker"] == int(before["nprocPerNode"])
    assert all(after[field] == container[field] for field in ("image", "env", "resources"))
    assert after["command"][:-1] == container["command"][:-1]


def test_migrated_trainjob_is_equivalent() -> None:
    before, after = read_migration("trainjob")
    renamed = {"numNodes": "workers", "numProcPerNode": "processesPerWorker", "resourcesPerNode": "resources"}
    assert {name: after[renamed.get(name, name)] for name in before["trainer"]} == before["trainer"]


def test_migrated_jobset_is_equivalent() -> None:
    before, after = read_migration("jobset")
    (replicated,) = before["replicatedJobs"]
    job = replicated["template"]["spec"]
    (container,) = job["template"]["spec"]["containers"]
    assert after["workers"] == job["parallelism"]
    assert after["recovery"]["budget"]["failures"] == before["failurePolicy"]["maxRestarts"]
    assert all(after[field] == container[field] for field in ("image", "resources"))
    assert after["command"] == [word for word in container["command"] if not word.startswith("--rdzv-")]


def test_table_of_changes_agrees_with_the_api() -> None:
    section = (DOCS / "jobs.md").read_text().partition("## Change a job\n")[2].partition("\n#")[0]
    rows = re.findall(r"^\| (`.*) \| (.*) \|$", section, re.MULTILINE)
    documented = {name: when for names, when in rows for name in re.findall(r"`([\w.]+)`", names)}
    spec = DistTrainJobSpec.model_json_schema(by_alias=True)
    recovery = spec["$defs"]["Recovery"]["properties"]
    for name, field in (spec["properties"] | {f"recovery.{key}": value for key, value in recovery.items()}).items():
        when = documented.get(name) or documented[name.partition(".")[0]]
        assert when.startswith("Never") == bool(field.get(IMMUTABLE)), name
        assert when.startswith("While the job is suspended") == bool(field.get(EDITABLE)), name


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


def test_every_quickstart_command_is_tested() -> None:
    """The local, the cluster and the Helm test of the quickstart run these blocks."""
    blocks = read_marked_blocks(QUICKSTART)
    steps = {"images", "install", "apply", "kill", "status", "download", "dashboard", "clean"}
    assert set(blocks) == steps | {"train.py", "job.yaml", "run", "bucket", "local", "local-dashboard"}
    assert set(list_code_blocks(QUICKSTART, "sh")) <= set(blocks.values())


def test_every_readme_command_is_tested() -> None:
    """Make runs the first two blocks, the quickstart has the next two, and a cluster test runs the last."""
    quickstart = read_marked_blocks(QUICKSTART)
    make, install, *others = list_code_blocks(README, "sh")
    assert [line.partition("#")[0].strip() for line in make.splitlines()] == ["make demo", "make test"]
    # The demo's cluster lacks the job's image until it is installed as for the cluster tests.
    assert install.splitlines() == ["make install", "eval $(.venv/bin/python -m dev.cluster env)"]
    assert others == [quickstart["images"], quickstart["install"], read_marked_blocks(README)["recover"]]


@pytest.mark.parametrize("page", [README, QUICKSTART], ids=lambda page: page.name)
def test_job_uses_an_image_that_the_page_builds(page: Path) -> None:
    """The tests run without Docker and kind, so these commands are only compared with the Dockerfile and the job."""
    blocks = read_marked_blocks(page)
    images = dict(re.findall(r"^docker build --target (\S+) -t (\S+)", blocks["images"], re.MULTILINE))
    assert set(images) <= set(re.findall(r"^FROM \S+ AS (\S+)", (ROOT / "Dockerfile").read_text(), re.MULTILINE))
    assert f"kind load docker-image {' '.join(images.values())}\n" in blocks["images"]
    assert yaml.safe_load(blocks["job.yaml"])["spec"]["image"] == images["trainer"]
