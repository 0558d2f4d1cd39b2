"""Reads the options of torchrun, `accelerate launch` and deepspeed, and compares their size with the job's.

The agent takes the launcher's place, so only the program and the size matter. Options for the rendezvous, restarts and
log files are accepted and have no effect. The operator, the agent and the launcher's own process all use this module,
so that a line is judged in the same way wherever it is first seen.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from disttrain_contract.agent_protocol import Membership

PYTHON = re.compile(r"python[\d.]*")
"""The file name of an interpreter."""
_LEGACY_MODULE = "torch.distributed.launch"
_TORCHRUN_MODULES = frozenset({"torch.distributed.run", _LEGACY_MODULE})
_ACCELERATE_MODULE = "accelerate.commands.launch"

_GROUP_OPTIONS = frozenset(
    {
        "nnodes", "nproc_per_node", "node_rank", "master_addr", "master_port", "local_addr",
        "rdzv_backend", "rdzv_endpoint", "rdzv_id", "rdzv_conf",
    }
)  # fmt: skip
"""The options of torchrun that describe the group, which the spec does instead."""
_VALUE_OPTIONS = _GROUP_OPTIONS | {
    "max_restarts", "monitor_interval", "start_method", "event_log_handler", "role", "log_dir", "redirects", "tee",
    "log_line_prefix_template", "local_ranks_filter", "duplicate_stdout_filters", "duplicate_stderr_filters",
    "logs_specs", "numa_binding", "signals_to_handle", "shutdown_timeout", "exit_barrier_timeout", "print_completion",
}  # fmt: skip
_FLAGS = frozenset({"standalone", "module", "no_python", "run_path", "use_env", "virtual_local_rank"})
_OWN_OPTIONS = frozenset({"print_completion", "virtual_local_rank"})
"""The options that only torchrun itself can carry out."""
_SHORT_OPTIONS = {
    "-m": "module",
    "-r": "redirects",
    "-t": "tee",
    "-H": "hostfile",
    "-i": "include",
    "-e": "exclude",
    "-q": "quiet",
}
DEEPSPEED_PROGRAMS = frozenset({"deepspeed", "deepspeed.launcher.runner"})
_DEEPSPEED_OWN_OPTIONS = frozenset({"include", "exclude", "autotuning", "venv_script"})
"""The options that only deepspeed itself can carry out."""
_DEEPSPEED_GROUP_OPTIONS = _DEEPSPEED_OWN_OPTIONS | {
    "hostfile", "num_nodes", "num_gpus", "num_accelerators", "min_elastic_nodes", "max_elastic_nodes", "node_rank",
    "master_addr", "master_port", "launcher", "launcher_args", "ssh_port",
}  # fmt: skip
_DEEPSPEED_VALUE_OPTIONS = _DEEPSPEED_GROUP_OPTIONS | {"enable_each_rank_log", "bind_core_list", "log_level"}
_DEEPSPEED_FLAGS = frozenset(
    {
        "module", "no_python", "no_local_rank", "no_ssh", "no_ssh_check", "force_multi", "save_pid",
        "elastic_training", "bind_cores_to_rank", "quiet",
    }
)  # fmt: skip
_ACCELERATE_GROUP_OPTION = re.compile(
    r"--(num[-_]processes|num[-_]machines|machine[-_]rank|main[-_]process[-_](?:ip|port))(?:=(.*))?"
)
_NODES = re.compile(r"([1-9][0-9]{0,8})(?::([1-9][0-9]{0,8}))?")
_COUNT = re.compile(r"[1-9][0-9]{0,8}")
_MAX_LINE_LENGTH = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchSize:
    """The size that a launcher was asked for. None means that the line leaves it to the job."""

    min_nodes: int | None = None
    max_nodes: int | None = None
    processes: int | None = None
    """The number of processes on each node."""
    total: int | None = None
    """The number of processes on all nodes together."""
    is_default: bool = False
    """The size comes from a configuration file, so it applies only if it fits the job."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LauncherCall:
    """One call of a launcher."""

    name: str
    size: LaunchSize
    corrected: str
    """The same call without the options that describe the group, as a line of shell."""
    program: tuple[str, ...] = ()
    """The command of a rank, without the interpreter. `$(LOCAL_RANK)` may occur in it. Empty if it is unknown."""
    uses_python: bool = True
    address: str = ""
    """The rendezvous address that the line names."""
    has_nodes: bool = False
    """Whether the line says how many nodes there are, even if that is a variable."""
    own_option: str = ""
    """An option that the agent cannot carry out, so that the launcher really runs."""
    needs_ssh: bool = False
    """Whether the launcher, if it really runs, reaches other nodes through SSH."""


def parse_launcher(words: Sequence[str], environment: Mapping[str, str] | None = None) -> LauncherCall | None:
    """Parse a command if it is torchrun, `accelerate launch` or deepspeed, and return None otherwise.

    Args:
        words: The command. A value that still contains a variable counts as not given.
        environment: The variables of the launcher. torchrun takes the default of each option from `PET_<OPTION>`.
    """
    name, arguments = _split_program(words)
    if name == "torchrun" or name in _TORCHRUN_MODULES:
        return _parse_torchrun(name, arguments, environment or {})
    # The word is also the name of a package and of a strategy, as in `PACKAGES="deepspeed peft"`.
    if name in DEEPSPEED_PROGRAMS and arguments and re.search(r"^-|[$/]|\.py$", arguments[0]):
        return _parse_deepspeed(arguments)
    if name == "accelerate" and arguments[:1] == ["launch"]:
        return _parse_accelerate(arguments[1:])
    return _parse_accelerate(arguments) if name in ("accelerate-launch", _ACCELERATE_MODULE) else None


def _split_program(words: Sequence[str]) -> tuple[str, list[str]]:
    """Return the name of the program or the module that a command runs, and its arguments."""
    name = PurePosixPath(words[0]).name if words else ""
    arguments = list(words[1:])
    if PYTHON.fullmatch(name) or name.startswith("$"):
        while arguments[:1] == ["-u"]:
            arguments.pop(0)
        if arguments[:1] == ["-m"] and len(arguments) > 1:
            return arguments[1], arguments[2:]
        return (PurePosixPath(arguments[0]).name, arguments[1:]) if arguments else ("", [])
    return name, arguments


def _read_options(
    arguments: Sequence[str], with_value: frozenset[str], flags: frozenset[str], dropped: frozenset[str]
) -> tuple[dict[str, str], list[str], list[str]]:
    """Read a launcher's options, up to the program or to the first option that is not understood.

    Returns:
        The value of each option, the words of the options that are not in `dropped`, and the remaining words.
    """
    options: dict[str, str] = {}
    kept: list[str] = []
    rest = list(arguments)
    while rest and rest[0].startswith("-"):
        word = rest.pop(0)
        if word == "--":
            break
        text, has_value, value = word.partition("=")
        option = _find_option(text, with_value | flags)
        lacks_value = option in with_value and not has_value and (not rest or re.fullmatch(r"--\S*", rest[0]))
        if option is None or lacks_value:
            return options, kept, [word, *rest]
        written = [word, rest.pop(0)] if option in with_value and not has_value else [word]
        options[option] = "1" if option in flags else value if has_value else written[1]
        kept += [] if option in dropped else written
    return options, kept, rest


def _is_program(words: Sequence[str]) -> bool:
    return bool(words) and not words[0].startswith(("-", "$"))


def _parse_torchrun(name: str, arguments: list[str], environment: Mapping[str, str]) -> LauncherCall:
    known = _VALUE_OPTIONS | _FLAGS
    options = {option: environment[key] for option in known if (key := f"PET_{option.upper()}") in environment}
    written, kept, rest = _read_options(arguments, _VALUE_OPTIONS, _FLAGS, _GROUP_OPTIONS | {"standalone"})
    options |= written
    flags = {flag for flag in _FLAGS if options.get(flag, "0") != "0"}
    own_option = min(_OWN_OPTIONS & (flags | (written.keys() - _FLAGS)), default="")
    nodes = _NODES.fullmatch("1" if "standalone" in flags else options.get("nnodes", ""))
    local_rank = ["--local-rank=$(LOCAL_RANK)"] if name == _LEGACY_MODULE and "use_env" not in flags else []
    program = (*(["-m"] if "module" in flags else []), *rest[:1], *local_rank, *rest[1:])
    return LauncherCall(
        name="torchrun",
        size=LaunchSize(
            min_nodes=int(nodes[1]) if nodes else None,
            max_nodes=int(nodes[2] or nodes[1]) if nodes else None,
            processes=_parse_count(options.get("nproc_per_node", "")),
        ),
        corrected=format_line([*(["torchrun"] if name == "torchrun" else ["python", "-m", name]), *kept, *rest]),
        program=program if _is_program(rest) and not own_option else (),
        uses_python="no_python" not in flags,
        address=options.get("rdzv_endpoint") or options.get("master_addr", ""),
        has_nodes="nnodes" in options,
        own_option=own_option,
    )


def _parse_deepspeed(arguments: list[str]) -> LauncherCall:
    options, kept, rest = _read_options(arguments, _DEEPSPEED_VALUE_OPTIONS, _DEEPSPEED_FLAGS, _DEEPSPEED_GROUP_OPTIONS)
    nodes = _parse_count(options.get("num_nodes", ""))
    processes = _parse_count(options.get("num_gpus") or options.get("num_accelerators", ""))
    slots = options.get("include", "").count(",") + 1
    if options.get("include") == "localhost:" + ",".join(map(str, range(slots))):
        del options["include"]
        nodes = 1
        processes = slots
    own_option = min(_DEEPSPEED_OWN_OPTIONS.intersection(options), default="")
    local_rank = [] if options.keys() & {"no_local_rank", "elastic_training"} else ["--local_rank=$(LOCAL_RANK)"]
    program = (*(["-m"] if "module" in options else []), *rest[:1], *local_rank, *rest[1:])
    return LauncherCall(
        name="deepspeed",
        size=LaunchSize(min_nodes=nodes, max_nodes=nodes, processes=processes),
        corrected=format_line(["deepspeed", *kept, *rest]),
        program=program if _is_program(rest) and not own_option else (),
        uses_python="no_python" not in options,
        address=options.get("master_addr", ""),
        own_option=own_option,
        needs_ssh="no_ssh" not in options,
    )


def _find_option(text: str, known: frozenset[str]) -> str | None:
    """Return the name of an option. As in argparse, an unambiguous prefix such as `--nproc` is enough."""
    name = text[2:].replace("-", "_") if text.startswith("--") else _SHORT_OPTIONS.get(text, text)
    if name in known:
        return name
    matches = [option for option in known if option.startswith(name)]
    return matches[0] if len(matches) == 1 else None


def _parse_accelerate(arguments: list[str]) -> LauncherCall:
    """Read only the size. Accelerate itself turns its many other options into environment variables."""
    options: dict[str, str] = {}
    kept: list[str] = []
    rest = list(arguments)
    while rest and not rest[0].endswith(".py"):
        word = rest.pop(0)
        if match := _ACCELERATE_GROUP_OPTION.fullmatch(word):
            options[match[1].replace("-", "_")] = match[2] if match[2] is not None or not rest else rest.pop(0)
        else:
            kept.append(word)
    nodes = _parse_count(options.get("num_machines") or "")
    return LauncherCall(
        name="accelerate launch",
        size=LaunchSize(min_nodes=nodes, max_nodes=nodes, total=_parse_count(options.get("num_processes") or "")),
        corrected=format_line(["accelerate", "launch", *kept, *rest]),
        address=options.get("main_process_ip") or "",
        has_nodes="num_machines" in options,
    )


def _parse_count(text: str) -> int | None:
    """Return a positive number, or None for `auto`, `gpu`, `cpu` and variables."""
    return int(text) if _COUNT.fullmatch(text) else None


def format_line(words: Sequence[str]) -> str:
    """Join words for a message. Variables stay unquoted, and a very long line is shortened."""
    line = " ".join(word if "$" in word else shlex.quote(word) for word in words)
    return line if len(line) <= _MAX_LINE_LENGTH else line[:_MAX_LINE_LENGTH] + " ..."


def find_size_problem(call: LauncherCall, workers: int, processes: int | None, *, elastic: bool) -> str | None:
    """Return why a launcher's size contradicts the job, together with the corrected line, or None if it fits.

    Args:
        call: The launcher.
        workers: The number of workers.
        processes: `spec.processesPerWorker`, or None for `auto`, which lets the line decide.
        elastic: Whether the number of workers may change, so that a line cannot know it.
    """
    size = call.size
    fix = f"Write `{call.corrected}`, which takes its size from the spec"
    if size.is_default:
        return None
    if size.max_nodes == 1 and workers > 1:
        return (
            f"{call.name} is told to use one node, so each of the {workers} workers would train a separate model. "
            f"{fix}. If the workers are meant to be separate, set spec.independentWorkers to true"
        )
    low = size.min_nodes or workers
    high = size.max_nodes or workers
    if not elastic and not low <= workers <= high:
        nodes = str(low) if low == high else f"{low} to {high}"
        return f"{call.name} is told to use {nodes} nodes, but spec.workers is {workers}. {fix}, or change spec.workers"
    if size.total is not None and size.total % (size.max_nodes or workers):
        return (
            f"{call.name} is told to start {size.total} processes in total, which cannot be spread evenly over "
            f"{workers} workers. {fix}"
        )
    count = count_processes(size, workers, processes)
    if processes is not None and count != processes:
        return (
            f"{call.name} is told to start {count} processes on each worker, but spec.processesPerWorker is "
            f"{processes}. {fix}, or set spec.processesPerWorker to {count}"
        )
    return None


def count_processes(size: LaunchSize, workers: int, processes: int | None) -> int | None:
    """Return the number of ranks on each worker that the line asks for, or else `processes`."""
    if size.is_default and (processes is not None or size.max_nodes != workers):
        return processes
    return size.processes or (size.total or 0) // (size.max_nodes or workers) or processes


def add_torchrun_options(command: Sequence[str], settings: Mapping[str, str]) -> tuple[str, ...]:
    """Insert rendezvous options into a torchrun command, before the user's options so that the user's take precedence.

    This is for a torchrun that really runs. Its ranks would inherit PET_* environment variables, and a nested torchrun
    that one of them starts would then try to join the training group.

    Args:
        command: A command that `parse_launcher` recognizes as torchrun.
        settings: The result of `torchrun_env`.
    """
    index = len(command) - len(_split_program(command)[1])
    options = (f"--{name.removeprefix('PET_').lower()}={value}" for name, value in settings.items())
    return (*command[:index], *options, *command[index:])


def torchrun_env(members: Membership, worker_index: int) -> dict[str, str]:
    """Return the rendezvous settings of one worker, keyed by torchrun's environment variable names."""
    return {
        "PET_NNODES": str(members.workers),
        "PET_NPROC_PER_NODE": str(members.processes_per_worker),
        "PET_NODE_RANK": str(worker_index),
        "PET_MASTER_ADDR": members.master_addr,
        "PET_MASTER_PORT": str(members.master_port),
    }
