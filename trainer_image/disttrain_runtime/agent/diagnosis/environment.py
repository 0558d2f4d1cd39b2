"""Recognizes the exceptions that the job's image, node, permissions or size cause. They recur after a restart."""

from __future__ import annotations

import os
import re
from dataclasses import replace
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_contract.exits import from_signal
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from disttrain_runtime.errors import STAYED_FULL
from disttrain_runtime.system.devices import has_assigned_gpu
from disttrain_runtime.system.gpu_errors import reports_missing_device
from disttrain_runtime.system.outages import is_read_only_mount_error
from disttrain_runtime.system.wording import is_local_run

# Only top-level modules count. Transformers generates some modules at run time, and ranks can race to import them.
_MISSING_MODULE = re.compile(r"\bModuleNotFoundError: No module named '(?!transformers_modules)(\w+)'$")
_MISSING_LIBRARY = re.compile(r"\b(?:ImportError|OSError): (\S+): cannot open shared object file")
_ZERO_SIZE = re.compile(r"a DP world size of (\d+) but the current world size is (\d+)")
_DENIED = "(?:Permission denied|Read-only file system)"
_PROGRAM_START = re.compile(
    r", in (?:_execute_child|_posix_spawn|_execvpe)$|\bos\.(?:exec[lv]|posix_spawn)", re.MULTILINE
)
"""Matches a frame that starts a program. A file that is not executable gives the same error as a denied write."""
_SHARED_CLAIM_ADVICE = (
    "the job sees only its own folder of the claim. Write to $DISTTRAIN_JOB_DIR, or set "
    "spec.checkpoint.volume.wholeClaim"
)
_MISSING_FILE = re.compile("FileNotFoundError|No such file or directory")
_PRIVATE_DIRECTORY_ADVICE = (
    "this job has no volume, so a pod gets the files of other pods only when all ranks restart. If another pod writes "
    "this file, write it on LOCAL_RANK 0 of each pod, or use a ReadWriteMany volume (EFS, Filestore or Azure Files)"
)
_WRITE_ERRORS = tuple(
    re.compile(pattern)
    for pattern in (
        rf"\[Errno \d+\] {_DENIED}: b?['\"](?P<path>[^'\"]+)['\"]",  # Python
        r"RuntimeError: File (?P<path>.+) cannot be opened",  # torch.save in older versions
        rf"open file failed with strerror: {_DENIED}",  # torch.save
        rf"SafetensorError: Error while serializing.*{_DENIED}",
        rf"cannot (?:create|touch) [\w ]*[‘'](?P<path>.+)[’']: {_DENIED}$",  # mkdir, cp and touch
    )
)


def explain_failure(failure: Failure) -> Failure:
    """Give a program's error its own class and a fix if the pod lacks something or a path cannot be written."""
    # If a shell reports a signal, the exception is one that was only logged.
    if failure.failure_class not in (FailureClass.CODE, FailureClass.STORAGE) or failure.exit_code > from_signal(0):
        return failure
    if reports_missing_device(failure.message) and has_assigned_gpu(os.environ):
        message = f"{failure.message}; the worker was given a GPU, so check its node's driver and devices"
        return replace(failure, failure_class=FailureClass.HARDWARE, message=message)
    if STAYED_FULL in failure.message:
        return replace(failure, failure_class=FailureClass.VOLUME_FULL)
    if match := _ZERO_SIZE.search(failure.message):
        message = (
            f"the checkpoint of DeepSpeed ZeRO needs the same number of ranks, {match[1]}, but the job has {match[2]}. "
            "Run the job at its earlier size, or export the model and start a new job from it"
        )
        return replace(failure, failure_class=FailureClass.INEXACT, message=message)
    if match := _MISSING_MODULE.search(failure.message) or _MISSING_LIBRARY.search(failure.message):
        advice = f"the image lacks {match[1]}, or the command's Python does not find it; "
        advice += "add its package to spec.pip (disttrain run --pip), or " if match.re is _MISSING_MODULE else ""
        advice += "install it in the image"
        kind = FailureClass.UNUSABLE_IMAGE
        if is_local_run():
            variable = "PYTHONPATH" if match.re is _MISSING_MODULE else "LD_LIBRARY_PATH"
            advice = f"install the package with {match[1]} for the command's Python, or add its directory to {variable}"
            kind = FailureClass.ENTRYPOINT
        return replace(failure, failure_class=kind, message=f"{failure.message}; {advice}")
    if _MISSING_FILE.search(failure.message) and env.has_private_job_dir(os.environ):
        return replace(failure, message=f"{failure.message}; {_PRIVATE_DIRECTORY_ADVICE}")
    if _PROGRAM_START.search(failure.traceback.rpartition('File "')[2]):
        return failure
    if advice := _explain_write_error(failure.message):
        return replace(failure, failure_class=FailureClass.PATH_NOT_WRITABLE, message=f"{failure.message}; {advice}")
    return failure


def _explain_write_error(message: str) -> str:
    """Return where the program may write instead, or an empty string for any other error or a fault of a volume."""
    match = next(filter(None, (pattern.search(message) for pattern in _WRITE_ERRORS)), None)
    if match is None:
        return ""
    path = Path(match.groupdict().get("path") or ".")
    job_dir = os.environ.get(env.JOB_DIR)
    if path.is_absolute() and path.is_relative_to(paths.CHECKPOINT_MOUNT):
        is_hidden = job_dir and os.path.ismount(job_dir) and not path.is_relative_to(job_dir)
        return _SHARED_CLAIM_ADVICE if is_hidden else ""
    if "Read-only" in message and not is_read_only_mount_error(f"[Errno 30] '{path}'"):
        return ""
    if "path" not in match.groupdict() and job_dir and not os.access(job_dir, os.W_OK):
        return ""  # torch does not name the file, which may be on the volume.
    if os.access(path, os.F_OK) and not os.access(path, os.R_OK):
        return ""  # The program probably tried to read it.
    if "cannot be opened" in message and os.access(path.parent, os.W_OK):
        return ""  # torch does not give the reason, which may be a full disk.
    if is_local_run():
        return "change the permissions of that directory, or write to another one"
    volume = "which outlives the pod" if job_dir else "which spec.checkpoint.volume provides"
    fix = f"Write to $DISTTRAIN_JOB_DIR, {volume}, or set spec.workingDir to a directory in it"
    return f"{_describe_directory(path)}. {fix}"


def _describe_directory(path: Path) -> str:
    directory = next(d for d in (path.absolute(), *path.absolute().parents) if os.access(f"{d}/", os.F_OK))
    if not path.is_absolute() and os.access(directory, os.W_OK):
        return f"the program's directory is read-only for user {os.getuid()}"  # It has changed its directory.
    name = f"the working directory {directory}" if directory == Path.cwd() else str(directory)
    owner = directory.stat().st_uid
    hint = f" (its owner is {owner}; see spec.template.spec.securityContext.runAsUser)"
    return f"{name} is read-only for user {os.getuid()}{hint if owner not in (0, os.getuid()) else ''}"
