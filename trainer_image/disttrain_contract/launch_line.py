"""Finds the launchers in a job's command, to decide how often it runs and whether it is refused.

The operator sees only the words of `spec.command` and `spec.args`. The agent also reads the shell scripts that they
name. Neither evaluates any shell code, so the result is a prediction, and the agent checks the outcome at run time.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import PurePosixPath
from typing import Any

from disttrain_contract.env import InstrumentationLevel, LaunchMode, RunConfig
from disttrain_contract.launchers import (
    DEEPSPEED_PROGRAMS,
    PYTHON,
    LauncherCall,
    count_processes,
    find_size_problem,
    format_line,
    parse_launcher,
)

ScriptReader = Callable[[str, Sequence[str]], str | None]
"""Returns the text of a shell script, given its name and the arguments of all earlier `cd` commands, or None."""

_SHELLS = frozenset({"sh", "bash", "dash", "ash", "zsh", "ksh"})
_KEYWORDS = frozenset({"if", "then", "else", "elif", "while", "until", "do", "!", "{", "export", "local", "readonly"})
_WRAPPERS = frozenset(
    {
        "exec", "env", "eval", "time", "timeout", "nohup", "nice", "stdbuf", "setsid", "taskset", "numactl", "tini",
        "dumb-init", "nsys", "uv", "poetry", "pipenv", "pixi", "conda", "mamba", "micromamba",
    }
)  # fmt: skip
"""Programs that run a command that follows their own options."""
_PACKAGE_VERBS = frozenset({"pip", "install", "add", "activate", "create", "remove", "sync", "update"})
_NAME_OPTIONS = frozenset({"-n", "--name", "-p", "--prefix", "-e", "--environment", "--with", "--extra", "--group"})
"""The options of wrappers that may name an environment or a package, as in `conda run -n deepspeed`."""
_UNSUPPORTED = frozenset({"mpirun", "mpiexec", "horovodrun", "srun"})
"""Launchers that start processes on other nodes by themselves."""
_SETUP = frozenset(
    {
        "cd", "pushd", "set", "unset", "umask", "ulimit", "echo", "printf", "date", "pwd", "ls", "cat", "sleep", "tee",
        "mkdir", "cp", "mv", "ln", "tar", "unzip", "git", "curl", "wget", "pip", "pip3", "nvidia-smi", "hostname",
    }
)  # fmt: skip
"""Programs that never train, so that it is enough to run them once in each pod."""
_NOT_SIMPLE = re.compile(
    r"INCARNATION|RESTART_COUNT|"
    r"RANK|WORLD_SIZE|MASTER_|\|\||(?<![&>])&(?![&>])|[<`]|\$\([^)]*python|\bPATH=|PYTHONPATH(?!=\S*PYTHONPATH|[\s:}\"]|$)"
    r"|unset .*PATH"
)
"""Shell code that depends on the rank or on the script's exit code, input or timing, or that detaches the runtime."""
_READS_STATE = re.compile(
    r"(\[|\btest)\s+(!\s+)?-[defrs]\s|(\$\(|`)\s*(<|(ls|find|cat|head|tail|jq|stat|python[\d.]*|aws|gsutil)\s)"
    r"|\b(if|while)\s+(!\s+)?(ls|compgen|grep)\s|/[\w.-]*\*|INCARNATION|RESTART_COUNT"
)
"""Shell code that looks at files or at the restart count, as a script does that chooses a checkpoint to resume from."""
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*\+?=(.*)", re.DOTALL)
_SUBSTITUTION = re.compile(r"\$\(\([^()]*\)\)|\$\([^()]*\)")
_COMMENT = re.compile(r"^\s*#.*", re.MULTILINE)
_HERE_DOCUMENT = re.compile(r"""<<-? *['"]?(\w+)['"]?(?P<rest>.*)\n(?P<body>(?s:.*?))^[ \t]*\1$""", re.MULTILINE)
_WORD = re.compile(r"""#.*|(?:[^\s;&|()<>"'\\]|\\.|"(?:[^"\\]|\\.)*"|'[^']*')+|(?<!\S)\d?[<>]+&?|[<>]+&?|[;&|()\n]""")
_MAX_DEPTH = 4
"""How deeply shells and scripts may be nested."""


@dataclass(slots=True)
class LaunchLine:
    """The facts that can be read from the text of a command."""

    launchers: list[LauncherCall] = field(default_factory=list)
    unsupported: list[list[str]] = field(default_factory=list)
    """The calls of launchers whose place the agent cannot take."""
    scripts: list[str] = field(default_factory=list)
    """The file name or the module of each Python program that a shell or `env` runs."""
    is_simple: bool = True
    """Whether everything else in the command is setup that does not depend on the rank."""
    reads_state: bool = False
    """Whether the command may pass other arguments to its launcher when it runs again after a failure."""

    def find_script(self, run: RunConfig) -> str | None:
        """Return the one script of a line like `cd /job && python train.py`, which is treated as if under torchrun.

        The setup then runs once in each pod, and a failed rank is replaced without it.
        """
        is_possible = run.launch == LaunchMode.AUTO and run.instrumentation != InstrumentationLevel.NONE
        return self.scripts[0] if is_possible and self.is_simple and len(self.scripts) == 1 else None

    def runs_per_pod(self, run: RunConfig) -> bool:
        """Return whether the command runs once in each pod rather than once for each rank."""
        has_launcher = bool(self.launchers) or self.find_script(run) is not None
        return run.launch == LaunchMode.PER_POD or (run.launch == LaunchMode.AUTO and has_launcher)


def read_launch_line(command: Sequence[str], read_script: ScriptReader = lambda *_: None) -> LaunchLine:
    """Find the launchers in a command, in the text that it passes to a shell, and in the scripts that it runs."""
    scanner = _Scanner(read_script)
    scanner.line.is_simple = not any("RANK" in word or "WORLD_SIZE" in word for word in command)
    scanner.scan_command(list(command), 0)
    return scanner.line


def read_spec_line(spec: Mapping[str, Any]) -> LaunchLine:
    """Find the launchers in the `command` and `args` of a job's spec, which need not be valid."""
    command: list[Any] = spec["command"] if isinstance(spec.get("command"), list) else []
    args: list[Any] = spec["args"] if isinstance(spec.get("args"), list) else []
    return read_launch_line([str(word) for word in (*command, *args)] if command else [])


def count_line_processes(spec: Mapping[str, Any]) -> int | None:
    """Return the number of ranks on each worker if all launchers in a job's spec ask for the same one."""
    workers = _read_count(spec, "workers") or 1
    counts = {count_processes(call.size, workers, None) for call in read_spec_line(spec).launchers}
    return counts.pop() if len(counts) == 1 else None


def find_spec_problem(spec: Mapping[str, Any]) -> str | None:
    """Return the result of `find_launch_problem` for a job's spec, which need not be valid."""
    run = RunConfig(
        processes_per_worker=_read_count(spec, "processesPerWorker"),
        launch=str(spec.get("launch") or LaunchMode.AUTO),
        independent_workers=spec.get("independentWorkers") is True,
        elastic=bool(spec.get("elastic")),
        instrumentation=str(spec.get("instrumentation") or InstrumentationLevel.FULL),
    )
    return find_launch_problem(read_spec_line(spec), run, _read_count(spec, "workers") or 1)


def _read_count(spec: Mapping[str, Any], key: str) -> int | None:
    value = spec.get(key)
    return value if isinstance(value, int) and value > 0 else None


def find_launch_problem(line: LaunchLine, run: RunConfig, workers: int) -> str | None:
    """Return why a command cannot form the job's group and what to write instead, or None if it may.

    One launcher that fits is enough, because a script may choose between several.
    """
    if line.unsupported and not line.launchers and run.launch == LaunchMode.AUTO:
        return _describe_unsupported(line.unsupported[0])
    if line.launchers and run.launch == LaunchMode.PER_RANK:
        return (
            f"spec.launch is PerRank, but the command runs {line.launchers[0].name}, which must run once in each pod. "
            "Remove spec.launch"
        )
    problems = [_find_call_problem(call, run, workers) for call in line.launchers]
    return problems[0] if problems and all(problems) else None


def _find_call_problem(call: LauncherCall, run: RunConfig, workers: int) -> str | None:
    if run.independent_workers and call.size.max_nodes == 1:
        workers = 1
    if problem := find_size_problem(call, workers, run.processes_per_worker, elastic=run.elastic):
        return problem
    if call.needs_ssh and workers > 1 and not run.independent_workers:
        problem = f"{call.name} reaches other nodes through SSH, which worker pods do not have"
        if call.own_option:
            return f"with --{call.own_option}, {problem}. Write `{call.corrected}`, which takes its size from the spec"
        if run.instrumentation == InstrumentationLevel.NONE:
            return f"without instrumentation, {problem}. Remove spec.instrumentation, or start the script with torchrun"
    if (run.instrumentation != InstrumentationLevel.NONE and not call.own_option) or workers == 1:
        return None
    # The launcher really runs, so its own options must be right.
    if call.name == "accelerate launch" and not call.has_nodes:
        return (
            "without instrumentation, accelerate launch does not learn about the other workers. Remove "
            "spec.instrumentation, or add `--num_machines=$PET_NNODES --machine_rank=$PET_NODE_RANK "
            "--main_process_ip=$MASTER_ADDR --main_process_port=$MASTER_PORT` and --num_processes"
        )
    if call.own_option and not call.address and (call.size.max_nodes or 0) > workers:
        return (
            f"with --{call.own_option}, {call.name} would wait for {call.size.max_nodes} nodes, but spec.workers is "
            f"{workers}. Write --nnodes={workers}, or remove that option"
        )
    if call.address and "$" not in call.address:
        cause = f"with --{call.own_option}" if call.own_option else "without instrumentation"
        setting = "that option" if call.own_option else "spec.instrumentation"
        return (
            f"{cause}, {call.name} would wait for {call.address}, which is not the address of this job's first worker. "
            f"Use $MASTER_ADDR and $MASTER_PORT, or remove {setting}"
        )
    return None


def _describe_unsupported(words: list[str]) -> str:
    script = next((index for index, word in enumerate(words) if word.endswith(".py")), None)
    corrected = format_line(["torchrun", *(words[script:] if script is not None else ["train.py"])])
    return (
        f"{PurePosixPath(words[0]).name} reaches other nodes through SSH or a scheduler, which worker pods do not "
        f"have. Write `{corrected}`, which sets RANK, LOCAL_RANK and WORLD_SIZE. To run the command unchanged in each "
        "pod, set spec.launch to PerPod"
    )


class _Scanner:
    """Collects the launchers of a command in `line`."""

    def __init__(self, read_script: ScriptReader) -> None:
        self.line = LaunchLine()
        self._read_script = read_script
        self._directories: list[str] = []
        self._seen: set[str] = set()

    def scan_command(self, words: list[str], depth: int) -> None:
        """Scan one simple command."""
        words = self._skip_assignments(words, depth)
        if not words:
            return
        name = PurePosixPath(words[0]).name
        if (call := parse_launcher(words)) is not None:
            self.line.launchers.append(call)
            self.line.is_simple = False
        elif name in _WRAPPERS | _UNSUPPORTED:
            self.line.unsupported += [words] if name in _UNSUPPORTED and words[1:2] != ["="] else []
            self._scan_wrapped(words, depth)
        elif name in _SHELLS:
            self._scan_shell(words[1:], depth)
        elif PYTHON.fullmatch(name):
            self._scan_python(words, depth)
        elif words[0] in _SETUP:
            self._directories += words[1:2] if name in ("cd", "pushd") else []
        else:
            self._scan_script(words[1] if words[0] in (".", "source") and words[1:] else words[0], words, depth)

    def _skip_assignments(self, words: list[str], depth: int) -> list[str]:
        for index, word in enumerate(words):
            assignment = _ASSIGNMENT.fullmatch(word)
            if not assignment and word not in _KEYWORDS:
                return words[index:]
            self.line.is_simple &= word == "export" or bool(assignment and not _NOT_SIMPLE.search(word))
            # Scripts often build the line in a variable. Its options may be incomplete, so only the name counts.
            if assignment and parse_launcher(start := assignment[1].split()[:4]) is not None:
                self.scan_command([*takewhile(lambda part: not part.startswith("--"), start), "$OPTIONS"], depth)
        return []

    def _scan_python(self, words: list[str], depth: int) -> None:
        arguments = words[2:] if words[1:2] == ["-u"] else words[1:]
        is_module = arguments[:1] == ["-m"]
        program = PurePosixPath(next(iter(arguments[1:] if is_module else arguments), "")).name
        if is_module and program == "pip":
            return
        is_script = (is_module or program.endswith(".py")) and "$" not in program and program != "setup.py"
        self.line.scripts += [program] if is_script and depth else []
        self.line.is_simple &= is_script and "/" not in words[0]

    def _scan_wrapped(self, words: list[str], depth: int) -> None:
        """Scan the command that a wrapper runs. It begins at the first word that names a known program."""
        if depth >= 2 * _MAX_DEPTH:
            self.line.is_simple = False
        elif PurePosixPath(words[0]).name in ("exec", "env") and not "".join(words[1:2]).startswith("-"):
            self.scan_command(words[1:], depth + 1)
        elif words[:2] != ["uv", "pip"]:
            self.line.is_simple = False
            for index, word in enumerate(takewhile(lambda word: word not in _PACKAGE_VERBS, words[1:]), start=1):
                name = PurePosixPath(word).name
                if name in _UNSUPPORTED | DEEPSPEED_PROGRAMS and words[index - 1] in _NAME_OPTIONS:
                    continue
                is_known = name in _SHELLS | _UNSUPPORTED or PYTHON.fullmatch(name) or name.endswith(".sh")
                if is_known or parse_launcher(words[index : index + 4]) is not None:
                    self.scan_command(words[index:], depth + 1)
                    return

    def _scan_shell(self, arguments: list[str], depth: int) -> None:
        has_text = False
        while arguments and arguments[0].startswith(("-", "+")):
            option, *arguments = arguments
            self.line.is_simple &= not option.startswith("--")
            if not option.startswith("--"):
                has_text = has_text or "c" in option
                self.line.is_simple &= "l" not in option and "i" not in option  # The profile may choose another Python.
                arguments = arguments[1:] if "o" in option else arguments
        if arguments and has_text:
            self._scan_text(arguments[0], depth)
            self._scan_forwarded(arguments[0], arguments[1:] if "$0" in arguments[0] else arguments[2:], depth)
        elif arguments:
            self._scan_script(arguments[0], arguments, depth)

    def _scan_script(self, name: str, words: list[str], depth: int) -> None:
        is_new = name not in self._seen
        self._seen.add(name)
        if is_new and depth < _MAX_DEPTH and (text := self._read_script(name, self._directories)) is not None:
            self._scan_text(text, depth)
            self._scan_forwarded(text, words[1:], depth)
        else:
            self.line.is_simple = False

    def _scan_forwarded(self, text: str, arguments: list[str], depth: int) -> None:
        """Scan the arguments of a script that may run them, as an entry point does with `exec "$@"`."""
        if "$@" in text and depth < _MAX_DEPTH:
            self.scan_command(arguments, depth + 1)

    def _scan_text(self, text: str, depth: int) -> None:
        self.line.is_simple &= depth < _MAX_DEPTH and not _NOT_SIMPLE.search(_COMMENT.sub("", text))
        self.line.reads_state |= bool(_READS_STATE.search(_COMMENT.sub("", text)))
        if depth < _MAX_DEPTH:
            for words in _split_commands(text):
                self.scan_command(words, depth + 1)


def _split_commands(text: str) -> Iterator[list[str]]:
    """Split shell code into simple commands, without quotes, comments and redirections."""
    for document in _HERE_DOCUMENT.finditer(text):  # It may be a script, but its quotes need not be balanced.
        yield from _split_commands(document["body"].replace("<<", ""))
    text = _SUBSTITUTION.sub("$VALUE", _HERE_DOCUMENT.sub(r"\g<rest>", text).replace("\\\n", " "))
    words: list[str] = []
    is_redirected = False
    for token in _WORD.findall(text + "\n"):
        if token.startswith("#"):
            continue
        if token in ";&|()\n":
            yield words
            words = []
            is_redirected = False
        elif token.lstrip("0123456789").startswith(("<", ">")):
            is_redirected = True
        elif is_redirected:
            is_redirected = False
        else:
            words += shlex.split(token) or [""]
