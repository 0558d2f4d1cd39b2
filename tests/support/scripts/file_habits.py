"""What scripts do to their files after a step. Each habit of `save` fails if it simply runs twice."""

import os
import shutil
from os import unlink
from pathlib import Path


def replace_best(out, n):
    (out / f"best-{n}.pt").write_bytes(b"%d" % n)
    if n > 1:
        unlink(out / f"best-{n - 1}.pt")


def create_folders(out, n):
    os.makedirs(out / f"step-{n}/inner")
    with open(out / f"step-{n}/inner/model.pt", "xb") as file:
        file.write(b"%d" % n)
    shutil.copytree(out / f"step-{n}", out / "staged")
    shutil.move(out / "staged", out / f"export-{n}")
    if n > 2:
        shutil.rmtree(out / f"step-{n - 2}")


def create_links(out, n):
    (out / f"done-{n}").touch(exist_ok=False)
    os.link(out / f"done-{n}", out / f"hard-{n}")
    (out / f"soft-{n}").symlink_to(f"done-{n}")
    (out / f"empty-{n}").mkdir()
    if n > 1:
        (out / f"soft-{n - 1}").unlink()
        (out / f"empty-{n - 1}").rmdir()


def append_row(out, n):
    with open(out / "appended.csv", "a") as file:
        file.write(f"{n}\n")


def save(out, n):
    for habit in (replace_best, create_folders, create_links):
        habit(Path(out), n)


def read_tree(out):
    def read(path):
        return path.readlink() if path.is_symlink() else path.read_bytes() if path.is_file() else None

    return {str(path.relative_to(out)): read(path) for path in out.rglob("*")}
