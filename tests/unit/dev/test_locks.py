import json
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from dev.cluster.paths import LOCKS, REPOSITORY
from dev.lock import remove_addresses

LOCK_FILES = [REPOSITORY / "uv.lock", *sorted(LOCKS.glob("*.json"))]


@pytest.mark.parametrize("lock", LOCK_FILES, ids=lambda path: path.name)
def test_lock_has_no_addresses(lock):
    assert "://" not in lock.read_text(), "Update lock files with `make lock`."


def test_remove_addresses_keeps_names_and_checksums():
    locked = (
        'source = { registry = "https://mirror.example/simple" }\n'
        '{ url = "https://mirror.example/a/six-1.0.whl", hash = "sha256:ab", size = 5, upload-time = "2026-01-01" }'
    )
    assert remove_addresses(locked) == 'source = { registry = "pypi" }\n{ path = "six-1.0.whl", hash = "sha256:ab" }'


def test_uv_lock_matches_pyproject():
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    lines = sum(project["optional-dependencies"].values(), project["dependencies"])
    declared = {(canonicalize_name(each.name), each.specifier) for each in map(Requirement, lines)}
    packages = tomllib.loads((REPOSITORY / "uv.lock").read_text())["package"]
    (project_package,) = (package for package in packages if package["name"] == "disttrain")
    locked = {
        (each["name"], SpecifierSet(each.get("specifier", ""))) for each in project_package["metadata"]["requires-dist"]
    }
    assert locked == declared, "pyproject.toml has changed. Run `make lock`."


def test_cpu_image_torch_is_in_supported_range():
    extras = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    (torch,) = (each for each in map(Requirement, extras["worker"]) if each.name == "torch")
    files = [package["file"] for package in json.loads((LOCKS / "torch-cpu.json").read_text())["packages"]]
    (version,) = (file.split("-")[-2] for file in files if "/libtorch-" in file)
    assert version in torch.specifier
