"""Parses the Dockerfile to find the files of the checkout that a build target depends on."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from string import Template


@dataclass(frozen=True, slots=True)
class Stage:
    """A build stage, the stages or images that it uses, and the paths that it copies from the checkout."""

    name: str
    builds_on: tuple[str, ...]
    sources: tuple[str, ...]


def instructions(text: str) -> list[str]:
    """Return the instructions with continuation lines joined and comments removed."""
    joined: list[str] = []
    pending = ""
    for raw in text.splitlines():
        if not raw.strip() or raw.lstrip().startswith("#"):
            continue
        pending += raw.rstrip().removesuffix("\\") + " "
        if not raw.rstrip().endswith("\\"):
            joined.append(pending.strip())
            pending = ""
    return joined


def stages(text: str) -> dict[str, Stage]:
    """Return the stages by name, in file order."""
    parsed: dict[str, Stage] = {}
    for instruction in instructions(text):
        word, *rest = shlex.split(instruction)
        if word == "FROM":
            name = rest[2] if len(rest) == 3 and rest[1].upper() == "AS" else str(len(parsed))
            parsed[name] = Stage(name, (rest[0],), ())
        elif word in ("COPY", "ADD") and parsed:
            name, stage = next(reversed(parsed.items()))
            origin = [option.removeprefix("--from=") for option in rest if option.startswith("--from=")]
            plain = tuple(part for part in rest if not part.startswith("--"))[:-1]
            parsed[name] = Stage(
                name, (*stage.builds_on, *origin), stage.sources if origin else (*stage.sources, *plain)
            )
    return parsed


def inputs(text: str, target: str, arguments: Mapping[str, str]) -> tuple[str, ...]:
    """Return the paths of the checkout that the target or its parent stages copy, given these build arguments."""
    known = stages(text)
    if target not in known:
        raise KeyError(f"the Dockerfile has no target {target}: it has {', '.join(known)}")
    seen: set[str] = set()
    queue = [target]
    paths: set[str] = set()
    while queue:
        stage = known.get(Template(queue.pop()).safe_substitute(arguments))
        if stage is None or stage.name in seen:
            continue
        seen.add(stage.name)
        paths.update(stage.sources)
        queue.extend(stage.builds_on)
    return tuple(sorted(paths))
