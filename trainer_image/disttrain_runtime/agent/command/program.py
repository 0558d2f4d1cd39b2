"""Decides which program the agent starts: the job's command, or the training script that a launcher in it names."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from string import Template

from disttrain_contract import env
from disttrain_contract.env import LaunchMode, WorkerEnv
from disttrain_contract.launch_line import find_launch_problem, read_launch_line
from disttrain_contract.launchers import PYTHON, LauncherCall, count_processes, find_size_problem, parse_launcher
from disttrain_runtime.agent.launching.launch import build_rank_command, expand_variables, replaces_launchers
from disttrain_runtime.agent.launching.python_command import parse_python_command
from disttrain_runtime.instrumentation import SITE_DIRECTORY
from disttrain_runtime.instrumentation.launch.protocol import LaunchRequest, RunAlone
from disttrain_runtime.system.devices import count_visible_gpus, resolve_processes_per_worker

_MAX_SCRIPT_BYTES = 256 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """The program that the agent starts in each incarnation."""

    worker: WorkerEnv
    """The pod's configuration, in which `run.launch` is PerPod or PerRank."""
    environment: Mapping[str, str]
    processes: int
    """The number of ranks in the pod."""
    is_guessed: bool = False
    """`run.launch` was chosen from the text of the command."""
    script: str | None = None
    """See `LaunchLine.find_script`."""
    reads_state: bool = False
    """The command may choose other arguments or launchers when it runs again, for example to resume."""
    has_several_launchers: bool = False
    problem: str | None = None
    """Why the command is refused."""

    @property
    def runs_per_pod(self) -> bool:
        """Whether one process is started, instead of one for each rank."""
        return self.worker.run.launch == LaunchMode.PER_POD


def plan_program(worker: WorkerEnv, environment: Mapping[str, str], processes: int) -> Program:
    """Return the program for a pod's command. This reads the shell scripts that the command names."""
    run = worker.run
    if run.entrypoint is not None:
        return Program(worker=worker, environment=environment, processes=processes)
    counts = {"WORLD_SIZE": worker.workers, "PET_NNODES": worker.workers, "PET_NPROC_PER_NODE": processes}
    variables = {**environment, **{name: str(count) for name, count in counts.items()}}
    command = [expand_variables(word, variables) for word in build_rank_command(run)]
    line = read_launch_line(command, lambda name, directories: _read_script(name, directories, environment))
    line.is_simple &= not any("$(WORLD_SIZE)" in word for word in build_rank_command(run))
    mode = LaunchMode.PER_POD if line.runs_per_pod(run) else LaunchMode.PER_RANK
    # An explicit PerPod is the way to run a script whose text is misread. Its launchers are judged when they run.
    program = Program(
        worker=replace(worker, run=replace(run, launch=mode)),
        environment=environment,
        processes=processes,
        is_guessed=run.launch == LaunchMode.AUTO,
        script=line.find_script(run),
        reads_state=line.reads_state or not (line.launchers or line.find_script(run)),
        has_several_launchers=len(line.launchers) > 1,
        problem=find_launch_problem(line, run, worker.workers) if run.launch == LaunchMode.AUTO else None,
    )
    return program if program.problem else _skip_torchrun(program, parse_launcher(command, environment)) or program


def _skip_torchrun(program: Program, call: LauncherCall | None) -> Program | None:
    """Return the training script of a command that is torchrun itself, or None if the launcher has to run."""
    worker = program.worker
    run = program.worker.run
    written = parse_launcher(build_rank_command(run), program.environment)  # Its variables differ between ranks.
    if call is None or written is None or not written.program or not replaces_launchers(run):
        return None
    if call.name != "torchrun":  # Other launchers add variables.
        return None
    interpreter = _find_interpreter(run.command[0], program.environment)
    if interpreter is None or find_size_problem(call, worker.workers, run.processes_per_worker, elastic=run.elastic):
        return None
    argv = (interpreter, "-u", *written.program) if written.uses_python else written.program
    processes = count_processes(call.size, worker.workers, None) or program.processes
    return _replace_command(worker, argv, program.environment, processes)


def _find_interpreter(program: str, environment: Mapping[str, str]) -> str | None:
    """Return the interpreter with which a torchrun command would start its ranks, or None if that is not evident."""
    path = shutil.which(program, path=environment.get("PATH"))
    if path is not None and not PYTHON.fullmatch(Path(path).name):
        first_line = _read_start(Path(path)).partition("\n")[0]
        path = first_line[2:].strip() if first_line.startswith("#!") else None
    if path is None or " " in path or not PYTHON.fullmatch(Path(path).name):
        return None
    return environment.get("PYTHON_EXEC", path)


def _read_script(name: str, directories: Sequence[str], environment: Mapping[str, str]) -> str | None:
    """Return the text of a shell script, or None if `name` is not one or cannot be found."""
    name, *directories = (Template(text).safe_substitute(environment) for text in (name, *directories))
    candidates = [Path(*directories[:count], name) for count in range(len(directories), -1, -1)]
    candidates += [Path(found)] if (found := shutil.which(name, path=environment.get("PATH"))) else []
    text = next((text for path in candidates if (text := _read_start(path))), "")
    first_line = text.partition("\n")[0]
    is_shell = "sh" in first_line and "python" not in first_line if text.startswith("#!") else "\0" not in text
    return text if text and is_shell else None


def _read_start(path: Path) -> str:
    with suppress(OSError, ValueError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(_MAX_SCRIPT_BYTES).decode(errors="replace")
    return ""


def _replace_command(worker: WorkerEnv, argv: Sequence[str], environment: Mapping[str, str], processes: int) -> Program:
    run = replace(worker.run, launched_command=tuple(argv), launch=LaunchMode.PER_RANK)
    # A torchrun that a rank starts would take PET_* variables as its defaults.
    kept = {name: value for name, value in environment.items() if not name.startswith("PET_")}
    return Program(worker=replace(worker, run=run), environment=kept, processes=processes)


def plan_per_pod(command: Program, request: LaunchRequest) -> Program | None:
    """Return the command to run once in each pod instead, if its copies reach this launcher, or None if it may stay.

    The text of a command such as `axolotl train` does not show its launcher, so it first runs once for each rank. A
    launcher that asks for another number of processes than the pod has is taken for a helper of its rank.
    """
    if command.runs_per_pod or not command.is_guessed:
        return None
    worker = command.worker
    if count_processes(request.call.size, worker.workers, command.processes) != command.processes:
        return None
    return replace(command, worker=replace(worker, run=replace(worker.run, launch=LaunchMode.PER_POD)))


def decide_launch(
    command: Program, request: LaunchRequest, workers: int, completed: Sequence[str]
) -> Program | RunAlone | str:
    """Decide what happens when the command reaches a launcher while no other launcher is active.

    Args:
        command: The job's command.
        request: The launcher's request.
        workers: The number of workers in the group.
        completed: The result of `name_script` for each launcher that has already run with the whole group.

    Returns:
        The program whose ranks the agent starts, or `RunAlone`, or the reason for a refusal.
    """
    run = command.worker.run
    call = request.call
    nodes = None if call.size.is_default else call.size.max_nodes
    if not command.runs_per_pod and (command.processes > 1 or not command.is_guessed):
        if nodes in (None, 1):
            return RunAlone()  # It may be a rank's helper. If it trains, the check of the group notices.
        return (
            f"the command runs once for each rank, but it starts {call.name}, which must run once in each pod. Set "
            "spec.launch to PerPod"
        )
    if nodes == 1 and workers > 1 and (run.independent_workers or completed or not command.runs_per_pod):
        return RunAlone()
    # A later launcher, such as one for an evaluation, may use fewer processes than the training.
    configured = None if completed else run.processes_per_worker
    if problem := find_size_problem(call, workers, configured, elastic=run.elastic):
        return problem
    processes = count_processes(call.size, workers, configured) or resolve_processes_per_worker(
        run.processes_per_worker, count_visible_gpus(request.environment)
    )
    worker = command.worker
    name = name_script(request.argv)
    # A command that reads state may skip a finished launcher, so the first one that it reaches is not always the same.
    if completed or (command.reads_state and command.has_several_launchers):
        can_join = run.recovers_from_memory and not (completed and command.reads_state)
        stage = f"stages/{name}-{completed.count(name) + 1}"
        worker = replace(worker, run=replace(run, stage=stage, recovers_from_memory=can_join))
    return _replace_command(worker, request.argv, _clean_environment(command, request.environment), processes)


def describe_fork_server(program: Program) -> object:
    """Return a value that is equal for two programs whose ranks can be forked from the same fork server."""
    argv = build_rank_command(program.worker.run)
    script = parse_python_command(argv)
    start = argv[: len(argv) - len(script.arguments)] if script is not None else argv
    ignored = (env.SOURCE_DIGEST, env.SOURCE_COMMIT, env.COMMAND_START)
    environment = {k: v for k, v in program.environment.items() if k not in ignored}
    return start, environment, program.processes > 1, os.path.realpath("/proc/self/cwd")


def name_script(argv: Sequence[str]) -> str:
    """Return the name of the script, the module or the program that a rank runs."""
    program = parse_python_command(argv)
    if program is not None and program.module:
        return program.module
    return Path(program.file if program is not None and program.file else argv[0]).stem


def _clean_environment(command: Program, environment: Mapping[str, str]) -> dict[str, str]:
    """Return a launcher's environment without the variables that the agent has set for the command's own process."""
    inherited = {name for name in environment if env.is_reserved(name) and name not in command.environment}
    inherited.discard(env.COMMAND_START)
    cleaned = {k: v for k, v in environment.items() if k not in env.RESERVED | inherited | {"NODE_RANK"}}
    path = cleaned.pop("PYTHONPATH", "").split(":")
    if SITE_DIRECTORY in path:
        path.remove(SITE_DIRECTORY)  # A second entry belongs to `spec.pip`, which the ranks keep.
    return cleaned | ({"PYTHONPATH": ":".join(path)} if any(path) else {})
