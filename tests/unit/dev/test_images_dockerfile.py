import pytest

from dev.cluster.command import ClusterError
from dev.cluster.images import build, mounted
from dev.cluster.images.dockerfile import inputs, instructions, stages
from dev.cluster.paths import REPOSITORY

CPU = {"TORCH_VARIANT": "cpu"}
DOCKERFILE = r"""
# a comment \
ARG BASE=debian
FROM ${BASE} AS base
RUN one \
 && two
FROM base AS packages
COPY pyproject.toml /tmp/
FROM base AS app
COPY --from=packages /opt/venv /opt/venv
COPY --chown=1000 src config /opt/
FROM base AS other
COPY elsewhere /opt/
"""


def test_continuations_are_joined_and_comments_dropped():
    assert instructions(DOCKERFILE)[2] == "RUN one   && two"


def test_inputs_include_parent_stages():
    assert inputs(DOCKERFILE, "app", {}) == ("config", "pyproject.toml", "src")


def test_inputs_exclude_unrelated_stages():
    assert inputs(DOCKERFILE, "other", {}) == ("elsewhere",)


def test_unknown_target_lists_stages():
    with pytest.raises(KeyError, match="base, packages, app, other"):
        inputs(DOCKERFILE, "nothing", {})


def _project():
    return (REPOSITORY / "Dockerfile").read_text()


def test_project_dockerfile_has_all_stages():
    names = stages(_project())
    for target in build.TARGETS:
        assert {target, *build.SHARED_STAGES, *build.STAGES.get(target, ())} <= set(names)


@pytest.mark.parametrize("target", build.TEST_TARGETS)
def test_stock_image_contains_no_project_code(target):
    assert not [s for s in inputs(_project(), target, CPU) if s.startswith(("operator", "trainer_image", "examples"))]


def test_trainer_does_not_depend_on_operator():
    assert not [source for source in inputs(_project(), "trainer", CPU) if source.startswith("operator")]


def test_torch_stage_does_not_depend_on_project_code():
    python = ("dev/conda.py", "dev/locks/python-aarch64.json", "dev/locks/python-x86_64.json")
    assert inputs(_project(), "torch", {"TORCH_VARIANT": "cuda"}) == (*python, "pyproject.toml", "uv.lock")
    assert inputs(_project(), "torch", CPU) == ("dev/conda.py", "dev/locks/torch-cpu.json", "pyproject.toml", "uv.lock")


def test_mounted_variant_is_labeled_and_depends_on_lock():
    assert f"LABEL {mounted.LABEL}={mounted.PREFIX}" in instructions(_project())
    assert inputs(_project(), "torch", {"TORCH_VARIANT": mounted.VARIANT}) == ("dev/locks/torch-cpu.json",)


def test_release_image_defaults_to_cuda():
    assert "ARG TORCH_VARIANT=cuda" in instructions(_project())


@pytest.mark.parametrize(
    ("env", "variant"), [({}, "cpu"), ({"TORCH_VARIANT": "cuda"}, "cuda"), ({"TORCH_VERSION": "2.16"}, "cuda")]
)
def test_development_image_variant(env, variant, monkeypatch):
    monkeypatch.setattr(build.prebuilt, "is_supported", lambda: True)
    assert build.arguments(env)["TORCH_VARIANT"] == variant


@pytest.mark.parametrize(
    "env", [{"TORCH_VARIANT": "rocm"}, {"TORCH_VARIANT": "mounted"}, {"TORCH_VARIANT": "cpu", "TORCH_VERSION": "2.16"}]
)
def test_invalid_variant_is_refused(env):
    with pytest.raises(ClusterError, match="TORCH_VARIANT"):
        build.arguments(env)


def test_images_run_as_non_root_with_exec_entrypoint():
    final = _project().split("FROM operator-packages AS operator\n")[1].split("FROM frameworks AS trainer\n")
    for part in final:
        assert "\nUSER 1000:1000\n" in part
    assert '\nENTRYPOINT ["' in final[0]


def test_derived_images_compile_bytecode():
    assert "UV_COMPILE_BYTECODE=1" in _project().split("FROM frameworks AS trainer\n")[1]


def test_dockerignore_allows_copied_paths():
    allowed = {
        line.removeprefix("!")
        for line in (REPOSITORY / ".dockerignore").read_text().splitlines()
        if line.startswith("!")
    }
    for target in build.TARGETS:
        for source in inputs(_project(), target, CPU):
            assert source.split("/")[0] in allowed
