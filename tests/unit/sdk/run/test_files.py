"""Tests which files a run uploads, and the archive that it makes of them."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from disttrain.sdk.errors import BadInput
from disttrain.sdk.run import ignore
from disttrain.sdk.run.archive import check_program, check_size, describe_selection, pack_files
from disttrain.sdk.run.files import CREDENTIALS, OUTSIDE_LINK, select_files
from disttrain_runtime.agent.preparation.files import unpack_archive
from support.tokens import HUGGING_FACE, TOKENS

KEY = "-----BEGIN " + "PRIVATE KEY-----\\n" + "A" * 64


def write(root: Path, files: Mapping[str, str]) -> Path:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content)
    return root


def list_names(root: Path, **options: list[str]) -> set[str]:
    return {entry.name for entry in select_files(root, **options).files}


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ("*.log\n!keep.log\n/top.txt\ndata/\n", "/top.txt\n!a.log\n"),
        ("*\n!*/\n!*.py\n", "deep/\n"),
        ("project/data/*\n!project/data/sub\n*.csv\n", "!data/a.csv\n"),
        ("**/sub/**\n**/top.txt\n", "src/**/*.py\n!src/deep\n"),
        ("\\#*\n[ab].log\r\nwith space \n[\n", "data\n!data/a.csv\n"),
        ("*.log\n!project/src\n", "/*\n!/src\n!/data/\ndata/*/\n"),
    ],
)
def test_gitignore_matches_git(tmp_path: Path, outer: str, inner: str) -> None:
    names = "train.py top.txt a.log keep.log #x data/a.csv data/sub/b.csv data/sub/c.txt src/top.txt src/data src/m.py"
    files = dict.fromkeys([*names.split(), "src/deep/n.py", "src/deep/b.log", "with space", "excluded"], "")
    project = write(tmp_path / "project", files | {".gitignore": inner})
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    write(tmp_path, {".gitignore": outer, ".git/info/exclude": "excluded\n"})
    command = ["git", "-c", f"core.excludesFile={os.devnull}", "ls-files", "-z", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=project, check=True, capture_output=True, text=True).stdout
    assert list_names(project) == set(listed.split("\0")[:-1])


def test_credentials_and_generated_files_are_left_out(tmp_path: Path) -> None:
    kept = dict.fromkeys(["train.py", ".env.example", "env/cartpole.py", "keys.json"], "")
    credentials = dict.fromkeys([".env", "conf/.env.local", "prod.env", "id_ed25519", "tls.key"], "")
    credentials["account.json"] = f'{{"private_key": "{KEY}"}}'
    credentials |= dict.fromkeys([".env-prod", ".streamlit/secrets.toml", "secrets.yaml"], "")
    credentials["cluster.yaml"] = f"kind: Config\nusers:\n- name: admin\n  user:\n    client-key-data: {'A' * 64}\n"
    kept["model.yaml"] = f"tokenizer:\n  token: {'A' * 64}\n"
    generated = [".git/config", "any/pyvenv.cfg", "disttrain-runs/a/b", "runs/a/.disttrain/lock", "a/__pycache__/b"]
    write(tmp_path, kept | credentials | dict.fromkeys(generated, "") | {".gitignore": "!.env\n"})
    assert list_names(tmp_path) == list_names(tmp_path, include=["*", "conf", "*.json"]) == {*kept, ".gitignore"}
    selection = select_files(tmp_path)
    assert {name for name, reason in selection.left_out.items() if reason == CREDENTIALS} == set(credentials)
    assert "account.json" in next(describe_selection({}, selection, tmp_path))
    assert list_names(tmp_path, include=["/.env"]) == {*kept, ".gitignore", ".env"}


def test_ignored_env_file_gets_a_notice(tmp_path: Path) -> None:
    write(tmp_path, {"train.py": "", ".env": "", ".gitignore": ".env\n"})
    notice = next(describe_selection({}, select_files(tmp_path), tmp_path))
    assert ".env" in notice and "--secret" in notice


def test_overrides(tmp_path: Path) -> None:
    files = ["train.py", "notes.md", "ca.pem", "data/a.csv", "data/b.bin", "data/.env", "out/x/c.csv", "out/y/d.txt"]
    write(tmp_path, dict.fromkeys(files, "") | {".gitignore": "data/\nout/\n*.csv\n.*ignore\n"})
    assert list_names(tmp_path, exclude=["*.md"]) == {"train.py"}
    write(tmp_path, {".disttrainignore": "*.md\n!ca.pem\n!out/y/d.txt\n"})
    always = {"train.py", "ca.pem", "out/y/d.txt"}
    assert list_names(tmp_path) == always
    assert list_names(tmp_path, include=["./data"]) == always | {"data/a.csv", "data/b.bin"}
    assert list_names(tmp_path, include=["*.csv"], exclude=["a.csv"]) == always | {"out/x/c.csv"}


def test_archive_keeps_links_and_executable_bits(tmp_path: Path) -> None:
    project = write(tmp_path / "project", {"run.sh": "#!/bin/sh", "lib/é.py": "code"})
    outside = write(tmp_path / "outside", {"shared.py": "shared", ".env": "secret"})
    (project / "run.sh").chmod(0o700)
    (project / "empty").mkdir()
    (project / "absolute").symlink_to(project / "lib/é.py")
    (project / "lib/root").symlink_to("..")
    (project / "common").symlink_to(outside)
    (outside / "loop").symlink_to(outside)
    os.mkfifo(project / "pipe")
    assert select_files(project).left_out == {"common": OUTSIDE_LINK, "pipe": "it is not a regular file"}

    archive = pack_files(select_files(project, include=["common"], extra_files={"a/b.py": b"b"}), tmp_path / "archive")
    (copy := tmp_path / "copy").mkdir()
    with archive.path.open("rb") as file:
        unpack_archive(file, copy)
    assert os.access(copy / "run.sh", os.X_OK) and not os.access(copy / "lib/é.py", os.X_OK)
    assert (copy / "absolute").readlink() == Path("lib/é.py") and (copy / "lib/root/absolute").read_text() == "code"
    assert [path.name for path in (copy / "common").iterdir()] == ["shared.py"]
    assert (copy / "empty").is_dir() and (copy / "a/b.py").read_text() == "b"


def test_digest_depends_only_on_content(tmp_path: Path) -> None:
    def digest(root: Path) -> str:
        return pack_files(select_files(root), tmp_path / f"{root.name}.tar.gz").sha256

    first = write(tmp_path / "first", {"a.py": "1", "b/c.py": "2"})
    second = write(tmp_path / "second", {"b/c.py": "2", "a.py": "1", "b/__pycache__/c.pyc": ""})
    os.utime(second / "a.py", (1, 1))
    (second / "a.py").chmod(0o600)
    assert digest(first) == digest(second)
    (second / "a.py").chmod(0o700)
    assert digest(first) != digest(second)
    assert digest(first) != digest(write(first, {"b/c.py": "3"}))


def test_size_limit_names_largest_files(tmp_path: Path) -> None:
    selection = select_files(write(tmp_path, {"train.py": "x", "data/a": "x" * 2048, "model.pt": "x" * 4096}))
    check_size(selection, 6145)
    with pytest.raises(BadInput, match=r"files are model.pt \(4 KiB\), data/a .* directories are data/ \(2 KiB\)"):
        check_size(selection, 6144)


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("python|./train.py|--config|other.py", None),
        ("python|/workspace/in_image.py", None),
        ("bash|-c|cd src && python inner.py", None),
        ("python|-m|installed.module|absent.py", None),
        ("python|scratch/try.py", "not be uploaded because it matches scratch/ in .gitignore"),
        ("python|link.py", "not be uploaded because it matches scratch/ in .gitignore"),
        ("bash|-c|pip list && torchrun scratch/try.py --x", "not be uploaded"),
        ("python|-m|scratch.try", "not be uploaded"),
        (".venv/bin/python|train.py", "not be uploaded"),
        ("python|trian.py", "no such file"),
        ("python|../train.py", "is outside"),
        ("python|ROOT/train.py", "under another path"),
    ],
)
def test_program_must_be_uploaded(tmp_path: Path, command: str, problem: str | None) -> None:
    write(tmp_path, {"train.py": "", "scratch/try.py": "", ".venv/bin/python": "", ".gitignore": "scratch/"})
    (tmp_path / "link.py").symlink_to("scratch/try.py")
    spec = {"command": command.replace("ROOT", str(tmp_path)).split("|")}
    if problem is None:
        check_program(spec, select_files(tmp_path), tmp_path)
    else:
        with pytest.raises(BadInput, match=problem):
            check_program(spec, select_files(tmp_path), tmp_path)


def test_ignored_argument_gets_notice(tmp_path: Path) -> None:
    selection = select_files(write(tmp_path, {"train.py": "", "data/a.csv": "", ".gitignore": "data"}))
    (notice,) = describe_selection({"command": ["python", "train.py", "--data=data/a.csv"]}, selection, tmp_path)
    assert "names data/a.csv, which is not uploaded" in notice


def test_tokens_are_left_out(tmp_path: Path) -> None:
    leaks = {f"{number}.txt": token for number, token in enumerate(TOKENS.values())}
    leaks |= {".dvc/config.local": "", "keys.py": f"TOKEN = '{HUGGING_FACE}'"}
    kept = {"train.py": "token = os.environ['HF_TOKEN']", "README.md": "export HF_TOKEN=hf_...", ".dvc/config": ""}
    (write(tmp_path, leaks | kept) / "powershell.txt").write_text(HUGGING_FACE, encoding="utf-16")
    selection = select_files(tmp_path)
    assert selection.left_out == dict.fromkeys([*leaks, "powershell.txt"], CREDENTIALS)
    with pytest.raises(BadInput, match="may contain credentials"):
        check_program({"command": ["python", "keys.py"]}, selection, tmp_path)
    assert list_names(tmp_path, include=["keys.py"]) == {*kept, "keys.py"}


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_tracked_files_are_uploaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tracked = ["project/é b.json", "project/data/deep/labels.txt", "project/.env", "project/own.json"]
    others = ["project/other.json", "project/data/big.bin", "project/data/deep/big.bin"]
    rules = {".gitignore": "*.json\ndata/\n.*ignore\n", "project/.disttrainignore": "own.json\n"}
    write(tmp_path, dict.fromkeys([*tracked, *others], "") | rules)
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    subprocess.run(["git", "add", "--force", *tracked], cwd=tmp_path, check=True)
    assert list_names(tmp_path / "project") == {"é b.json", "data/deep/labels.txt"}
    assert list_names(tmp_path, exclude=["data"]) == {"project/é b.json"}
    monkeypatch.setenv("PATH", "")
    assert "git is not installed" in select_files(tmp_path).notices[0]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_ignore_file_is_read_as_it_was_saved(tmp_path: Path, encoding: str) -> None:
    write(tmp_path, {"é.txt": "", "train.py": ""})
    (tmp_path / ".disttrainignore").write_text("é.txt\r\n.disttrainignore\r\n", encoding=encoding)
    assert list_names(tmp_path) == {"train.py"}


@pytest.mark.parametrize(
    "content", ["a\n".encode("utf-16") + b"b\n", b"a\n" + "b".encode("utf-16-le"), "é".encode("latin-1")]
)
def test_undecodable_ignore_file_is_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / ".disttrainignore").write_bytes(content)
    with pytest.raises(BadInput, match=r"\.disttrainignore is not text in UTF-8"):
        select_files(tmp_path)


@pytest.mark.parametrize("patterns", [ignore.CREDENTIAL_PATTERNS, ignore.GENERATED_PATTERNS])
def test_shortcut_for_default_rules_changes_no_match(patterns):
    rules = ignore.parse_rules(patterns, "/project", "")
    for pattern in patterns:
        name = pattern.removeprefix("!").replace("**", "a").replace("*", "x.y").replace("[-_]", "_")
        assert ignore.find_default_match(rules, f"/project/{name}", is_directory=False) is not None
        for variant in (name, f"{name}\n", f"{name}x", f"x{name}", f"a/{name}", f"{name}/a", name.upper()):
            path = f"/project/{variant}"
            expected = ignore.find_last_match(rules, path, is_directory=False)
            assert ignore.find_default_match(rules, path, is_directory=False) is expected
