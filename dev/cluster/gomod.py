"""Renders the go.mod file for a tool that `toolchain` compiles from one of the main packages in `go/`."""

from __future__ import annotations

import re
from collections.abc import Iterable

from dev.cluster import versions
from dev.cluster.versions import Tool

# Matches a requirement on a staging module, which is developed inside Kubernetes and published separately.
_STAGING = re.compile(r"^\s*(?:require\s+)?(\S+) v0\.0\.0(?:\s+//.*)?$")


def staging_modules(kubernetes_go_mod: str) -> tuple[str, ...]:
    """Return the modules that k8s.io/kubernetes requires at exactly v0.0.0, which excludes pseudo-versions."""
    modules = {match[1] for text in kubernetes_go_mod.splitlines() if (match := _STAGING.match(text))}
    return tuple(sorted(modules))


def go_mod(tool: Tool, staging: Iterable[str] = ()) -> str:
    """Return a go.mod that requires the tool's module and replaces the staging modules with their releases."""
    lines = [
        f"module disttrain.dev/{tool.name}",
        "",
        f"go {versions.MINIMUM_GO[0]}.{versions.MINIMUM_GO[1]}.0",
        f"godebug default=go{versions.MINIMUM_GO[0]}.{versions.MINIMUM_GO[1]}",
        "",
        f"require {tool.module} v{tool.version}",
    ]
    lines += [f"replace {module} => {module} v{versions.KUBERNETES_STAGING}" for module in staging]
    return "\n".join(lines) + "\n"
