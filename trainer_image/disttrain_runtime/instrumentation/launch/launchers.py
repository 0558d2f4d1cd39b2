"""Makes torchrun, `accelerate launch` and deepspeed ask the agent to start their ranks.

The launcher's process stays, waits until the ranks have ended and exits with their result, so that the rest of a shell
line runs as usual. Meanwhile the agent may restart the ranks any number of times.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from disttrain_contract.exits import ExitCode
from disttrain_contract.launchers import LauncherCall, LaunchSize, format_line, parse_launcher
from disttrain_runtime.instrumentation.launch import SOCKET_VARIABLE, protocol
from disttrain_runtime.instrumentation.launch.group import is_helper
from disttrain_runtime.rank.features import guard
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_RENDEZVOUS_DEFAULTS = ("PET_NNODES", "PET_NODE_RANK", "PET_MASTER_ADDR", "PET_MASTER_PORT")
_VARIABLE = re.compile(r"\$\([A-Za-z_][\w.-]*\)")
"""The references that the agent would expand in a command, unless it is escaped."""
_STANDALONE_ENDPOINT = "localhost:0"
_FLUSH_SECONDS = 0.1
"""The time that a reader such as `tee` gets for the last output before the pod's processes are stopped."""
_has_asked = False

_LAUNCH_AGENT = Patch("torch.distributed.launcher.api:launch_agent", feature=Feature.LAUNCHERS, scope=Scope.PROCESS)
_PREPARATIONS = Patch(
    "accelerate.utils.launch:{prepare_simple_launcher_cmd_env, prepare_multi_gpu_env, prepare_deepspeed_cmd_env}",
    feature=Feature.LAUNCHERS,
    scope=Scope.PROCESS,
    is_optional=True,
)


def replace_torchrun() -> None:
    """Hand over the ranks before torch is imported, if this process is torchrun and all its options are known."""
    call = parse_launcher(["python", *sys.orig_argv[1:]], os.environ)
    if call is None or not call.program:
        return
    interpreter = [os.environ.get("PYTHON_EXEC", sys.executable), "-u"] if call.uses_python else []
    if (code := _hand_over(call, [*interpreter, *call.program], os.environ)) is not None:
        os._exit(code)  # An exception would be a fatal error, because the interpreter is still starting.


def replace_deepspeed() -> None:
    """Hand over the ranks before torch is imported, if this process is deepspeed and all its options are known."""
    call = parse_launcher(["python", *sys.orig_argv[1:]])
    if call is None or not call.program:
        return
    interpreter = [sys.executable, "-u"] if call.uses_python else []
    exports = _read_deepspeed_exports() if call.needs_ssh and os.environ.get("GROUP_WORLD_SIZE", "1") != "1" else {}
    if (code := _hand_over(call, [*interpreter, *call.program], os.environ | exports)) is not None:
        os._exit(code)


def _read_deepspeed_exports() -> dict[str, str]:
    """Return the variables that deepspeed adds when it starts ranks on several nodes."""
    exports = {"PYTHONPATH": os.pathsep.join(filter(None, [str(Path.cwd()), os.environ.get("PYTHONPATH")]))}
    for directory in (os.environ.get("HOME", "."), "."):
        with suppress(OSError):
            text = Path(directory, os.environ.get("DS_ENV_FILE", ".deepspeed_env")).read_text()
            exports |= {name: value.strip().strip("\"'") for name, value in re.findall(r"(?m)^ *(\w+) *=(.*)", text)}
    return exports


def replace_script() -> None:
    """Hand over this process's own command, because it is the one training script of a simple shell line."""
    arguments = sys.orig_argv[1:]
    call = LauncherCall(name="python", size=LaunchSize(), corrected=format_line(["python", *arguments]))
    if (code := _hand_over(call, [sys.executable, *arguments], os.environ)) is not None:
        os._exit(code)


def replace_elastic_agent(api: ModuleType) -> None:
    """Hand over the ranks of any program that calls torchrun's Python API with a command, as `tune run` does."""

    def launch(launch_agent: Handler, config: Any, entrypoint: Any, args: list[Any], *more: Any, **options: Any) -> Any:
        code = None
        if isinstance(entrypoint, str):
            with guard(Feature.LAUNCHERS):
                argv = [entrypoint, *(str(word).replace("${local_rank}", "$(LOCAL_RANK)") for word in args)]
                code = _hand_over(_describe_launch_config(config, argv), argv, os.environ)
        if code is None:
            if config.rdzv_endpoint == _STANDALONE_ENDPOINT:  # PET_NNODES may have counted the other pods.
                config.min_nodes = config.max_nodes = 1
            return launch_agent(config, entrypoint, args, *more, **options)
        if code:
            raise SystemExit(code)
        return dict.fromkeys(range(config.nproc_per_node))

    _LAUNCH_AGENT.install(launch, owner=api)


def _describe_launch_config(config: Any, argv: Sequence[str]) -> LauncherCall:
    is_standalone = config.rdzv_endpoint == _STANDALONE_ENDPOINT
    low, high = (1, 1) if is_standalone else (config.min_nodes, config.max_nodes)
    return LauncherCall(
        name="torchrun",
        size=LaunchSize(min_nodes=low, max_nodes=high, processes=config.nproc_per_node),
        corrected=format_line(["torchrun", *(argv[2:] if argv[1:2] == ["-u"] else ["--no-python", *argv])]),
        own_option="virtual_local_rank" if getattr(config, "virtual_local_rank", False) else "",
    )


def replace_accelerate_launchers(module: ModuleType) -> None:
    """Hand over the ranks of `accelerate launch`, once it has turned its options into environment variables."""
    for name in ("prepare_simple_launcher_cmd_env", "prepare_multi_gpu_env", "prepare_deepspeed_cmd_env"):
        _PREPARATIONS.install(_prepare_and_hand_over, owner=module, name=name)


def _prepare_and_hand_over(prepare: Handler, args: Any) -> Any:
    # As one machine, Accelerate needs no address and does not reach for SSH or MPI.
    single = {"num_machines": 1, "main_process_port": 0, "mpirun_hostfile": None}
    prepared = prepare(type(args)(**vars(args) | single))
    code = None
    with guard(Feature.LAUNCHERS):
        environment = dict(prepared[1] if isinstance(prepared, tuple) else prepared)
        if environment.get("ACCELERATE_USE_CPU") == "False":  # With it, ranks without a GPU would train alone.
            del environment["ACCELERATE_USE_CPU"]
        interpreter = [] if args.no_python else [sys.executable, "-u", *(["-m"] if args.module else [])]
        program = [args.training_script, *args.training_script_args]
        code = _hand_over(_describe_accelerate_options(args, program), [*interpreter, *program], environment)
    if code is not None:
        raise SystemExit(code)
    return prepare(args)


def _describe_accelerate_options(args: Any, program: Sequence[str]) -> LauncherCall:
    """Return the size that the command line asks for, or else the one in the configuration file as a default."""
    written = parse_launcher(["python", *sys.orig_argv[1:]])
    given = getattr(args, "nondefault", ())
    nodes = args.num_machines if "num_machines" in given else None
    total = args.num_processes if "num_processes" in given else None
    size = LaunchSize(min_nodes=nodes, max_nodes=nodes, total=total)
    if total is None and getattr(args, "config_file", None) and nodes is None:
        size = LaunchSize(max_nodes=args.num_machines, total=args.num_processes, is_default=True)
    corrected = written.corrected if written is not None else format_line(["accelerate", "launch", *program])
    return LauncherCall(name="accelerate launch", size=size, corrected=corrected)


def _hand_over(call: LauncherCall, argv: Sequence[str], environment: Mapping[str, str]) -> int | None:
    """Ask the agent to run the ranks, and return their exit code, or None if the launcher must start them itself."""
    global _has_asked
    if _has_asked or SOCKET_VARIABLE not in os.environ:
        return None
    request = protocol.LaunchRequest(
        pid=os.getpid(),
        call=call,
        argv=tuple(word if word.endswith("=$(LOCAL_RANK)") else _VARIABLE.sub(r"$\g<0>", word) for word in argv),
        environment=dict(environment),
        settings=protocol.ProcessSettings.capture(),
        outputs=(os.fstat(1).st_ino, os.fstat(2).st_ino),
    )
    code = None
    if not is_helper() and not call.own_option:
        with protocol.send_to_agent(request) as connection:
            code = _wait_for_ranks(connection)
    if code is None:
        _has_asked = True  # The same launch passes several of the hooks in this module.
        for name in _RENDEZVOUS_DEFAULTS:
            os.environ.pop(name, None)
    return code


def _wait_for_ranks(connection: socket.socket) -> int | None:
    def report_signal(*_: object) -> None:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_WR)

    previous = None
    with suppress(ValueError):  # Only the main thread can handle signals.
        previous = signal.signal(signal.SIGTERM, report_signal)
    try:
        with suppress(OSError), connection.makefile("rb") as lines:
            for message in map(protocol.decode, lines):
                if isinstance(message, protocol.Output):
                    _write(message.fd, message.text.encode("latin-1"))
                elif isinstance(message, protocol.Exit):
                    time.sleep(_FLUSH_SECONDS if message.code else 0.0)
                    return message.code
                else:
                    return None
        return int(ExitCode.STOPPED)
    except ValueError:  # The connection ended within a message.
        return int(ExitCode.STOPPED)
    finally:
        if previous is not None:
            signal.signal(signal.SIGTERM, previous)


def _write(fd: int, data: bytes) -> None:
    with suppress(OSError):  # The reader has exited, or the disk is full.
        while data:
            data = data[os.write(fd, data) :]
