"""Groups the commands and the options in `--help`. typer does that only with rich, which is slow to import."""

from __future__ import annotations

import inspect
from typing import Any, override

from typer.core import TyperCommand, TyperGroup

COMMAND_GROUPS = {
    "Start jobs": ("run", "submit", "tune"),
    "Watch jobs": ("list", "get", "describe", "follow", "logs", "wait", "dashboard"),
    "Debug jobs": ("stacks", "debug"),
    "Get results": ("ls", "cp", "export", "checkpoints"),
    "Control jobs": ("suspend", "resume", "delete"),
    "Check a script, a job file or a cluster": ("verify", "explain", "doctor", "nodes"),
    "Install the operator": ("unpack",),
}
OPTION_GROUPS = {
    "Workers": ("workers", "gpus", "cpus", "memory", "processes-per-worker", "runtime", "queue", "preflight"),
    "Program": ("image", "pip", "env", "secret", "volume", "entrypoint", "seed"),
    "Recovery": ("resume-loops", "require-exact", "allow-batch-change", "snapshot-every-steps"),
    "Checkpoints": (
        "resume", "from-step", "fresh", "checkpoint-resume", "checkpoint-every-steps", "checkpoint-every-seconds",
        "checkpoint-keep", "checkpoint-remote",
    ),
    "Communication": ("compression", "synchronization"),
    "Storage": ("storage", "storage-size", "storage-class", "access-mode", "claim"),
    "Upload": ("list-files", "include", "exclude", "max-upload-size"),
    "Cluster": ("namespace", "context", "kubeconfig"),
}  # fmt: skip
"""The options that `run` and `verify` list below their general ones."""


class GroupedCommands(TyperGroup):
    """Lists the commands by purpose, each with its whole first sentence."""

    @override
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for title, names in COMMAND_GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), _get_summary(self.commands[name].help)) for name in names])


class GroupedOptions(TyperCommand):
    """Lists the options of a command by subject."""

    @override
    def format_options(self, ctx: Any, formatter: Any) -> None:
        titles = {f"--{name}": title for title, names in OPTION_GROUPS.items() for name in names}
        sections: dict[str, list[tuple[str, str]]] = {title: [] for title in ("Arguments", "Options", *OPTION_GROUPS)}
        for parameter in self.get_params(ctx):
            if record := parameter.get_help_record(ctx):
                default = "Arguments" if parameter.param_type_name == "argument" else "Options"
                sections[titles.get(parameter.opts[0], default)].append(record)
        for title, records in sections.items():
            if records:
                with formatter.section(title):
                    formatter.write_dl(records)


def _get_summary(text: str | None) -> str:
    paragraph = " ".join(inspect.cleandoc(text or "").partition("\n\n")[0].split())
    return f"{paragraph.partition('. ')[0].removesuffix('.')}."
