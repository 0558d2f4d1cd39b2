"""Mount points inside a worker pod, and the layout of a job's directory on the checkpoint volume."""

from pathlib import PurePosixPath

CHECKPOINT_MOUNT = PurePosixPath("/checkpoints")
TOKEN_DIR = PurePosixPath("/var/run/secrets/disttrain")
TOKEN_FILE = TOKEN_DIR / "token"
OPERATOR_CA_FILE = TOKEN_DIR / "ca.crt"
REVISION_FILE = TOKEN_DIR / "revision"
"""The pod's annotation `labels.REVISION`, as of the last time that the kubelet refreshed the pod's volumes."""
SCRATCH = PurePosixPath("/scratch")
"""An emptyDir volume for HOME, TMPDIR and caches, so that every user can write to them in every image."""
CACHE_HOME = SCRATCH / ".cache"
CACHE_DIRECTORIES = {
    "XDG_CACHE_HOME": CACHE_HOME,
    "TORCHINDUCTOR_CACHE_DIR": CACHE_HOME / "torchinductor",
    "TRITON_CACHE_DIR": CACHE_HOME / "triton",
}
"""The defaults of these variables. The agent applies them, because a value in the pod would hide the image's."""
BUNDLE = PurePosixPath("/disttrain")
"""An emptyDir volume into which the init container copies the runtime."""
BUNDLE_PYTHON = BUNDLE / "bin/python"
"""Runs the agent's interpreter with the runtime on its import path, for `kubectl exec`."""
SOURCE_MOUNT = PurePosixPath("/var/run/disttrain-source")
"""The ConfigMap of `spec.source.configMap`, or the Secret of `spec.source.git`."""
INPUTS = PurePosixPath("/inputs")
"""Has a link into READ_ONLY_INPUT_STORE for each of `spec.inputs`."""
INPUT_COPIES = ".disttrain-inputs"
"""The folder beside the jobs' directories that has the copies of their inputs."""
INPUT_STORE = PurePosixPath("/var/run/disttrain-inputs/writable")
READ_ONLY_INPUT_STORE = INPUT_STORE.with_name("read-only")
"""Two mounts of INPUT_COPIES. The program gets this one, so that no mistake of one job changes the data of another."""
ARTIFACT_SECRETS = PurePosixPath("/var/run/disttrain-secrets")
"""Has a folder for each Secret of `spec.inputs` and `spec.outputs`."""
SHARED_MEMORY = PurePosixPath("/dev/shm")
TERMINATION_LOG = PurePosixPath("/dev/termination-log")
TERMINATION_LOG_BYTES = 1536
"""The kubelet divides 12 KiB among the termination messages of a pod's containers. This leaves room for eight."""

FENCE = "fence.json"
CHECKPOINTS = "checkpoints"
CALL_PREFIX = "call-"
"""In CHECKPOINTS, starts the name of the directory for one `train()` or `fit()` call of a framework."""
LOGS = "logs"
AGENT_LOGS = "agents"
"""The directory in LOGS to which the agents copy their own log records."""
SAVE_RECORDS = "saves"
"""The directory in LOGS in which the instrumentation records a script's saves."""
FINISHED_WORKERS = "finished"
"""The directory in LOGS in which each worker records that it has finished."""
MANIFEST = "manifest.json"
TENSORBOARD = "tensorboard"
"""The metrics of a task from `history_file`, as TensorBoard events."""
PRIVACY = "privacy.json"
"""The privacy ledger: the privacy budget spent so far."""
RUN_RECORD = "run.json"
"""The entry point, arguments, image and environment hashes of the run that owns the checkpoints."""
PREVIOUS_RUNS = "previous"
"""Where a job that starts from step 0 keeps the earlier runs of its name."""
SOURCES = "sources"
"""Uploaded archives, which are named by their digest and never change."""
WORK = "work"
"""The writable copy of `spec.source`, which is the program's working directory."""
PACKAGES = "packages"
"""The packages of `spec.pip`."""
PREPARATION = ".preparation"
"""The lock, the records and the temporary files with which the agents prepare WORK and PACKAGES once per job."""
CACHES = ".disttrain-caches"
"""Copies of the pods' compiled code and downloaded models. The prefix keeps them out of listings and downloads."""
BEFORE_INIT = ".before-init-"
"""Precedes the job's UID in the name of a list of the directory's entries before its init containers first ran.

Each name ends with a null byte, and the last one is ".". An agent empties the file when it has read it.
"""
UPLOADS = ".disttrain-uploads"
"""A JSON file for each `disttrain cp` to the job. Its `files` maps each path to "SIZE-MTIME_NS"."""
TRANSFERS = ".transfers"
"""In a job without a volume, the temporary files of a pod's uploads and downloads."""
UPLOAD_LOCKS = f"{TRANSFERS}/locks"
"""The locks with which a pod's agent and its ranks avoid uploading the same contents at the same time."""
CHECKPOINT_TRANSFERS = f"{TRANSFERS}/checkpoints"
"""The checkpoint that rank 0 has sent to the pod. The directory exists if the runtime manages CHECKPOINTS."""


def job_dir(mount: PurePosixPath, job: str) -> PurePosixPath:
    """Return the job's directory on the volume. A later job with the same name uses the same directory."""
    return mount / job


def source_archive(job_directory: PurePosixPath, sha256: str) -> PurePosixPath:
    """Return the file of `spec.source.archive`: a tar file, which may be compressed, with this hexadecimal digest."""
    return job_directory / SOURCES / f"{sha256}.tar.gz"


def step_dir_name(step: int) -> str:
    """Return the name of a checkpoint directory, such as `step-00000010`. The padding makes names sort by step."""
    return f"step-{step:08d}"


def log_file(job_directory: PurePosixPath, incarnation: int, rank: int) -> PurePosixPath:
    """Return the file to which the agent copies the output of a rank."""
    return job_directory / LOGS / f"start-{incarnation:04d}" / f"rank-{rank}.log"


def agent_log_file(job_directory: PurePosixPath, worker: int) -> PurePosixPath:
    """Return the file to which the agents of a worker's pods copy their own log records."""
    return job_directory / LOGS / AGENT_LOGS / f"agent-{worker}.log"


def stacks_file(job_directory: PurePosixPath, incarnation: int, worker: int | str) -> PurePosixPath:
    """Return the file to which an agent writes the stacks of its ranks after a hang or a deadlock.

    Each worker has its own file, because appending to a shared file is not atomic on NFS.
    """
    return log_file(job_directory, incarnation, 0).with_name(f"stacks-{worker}.txt")


def history_file(job_directory: PurePosixPath) -> PurePosixPath:
    """Return the file in which the agent of rank 0 records progress, metrics, checkpoints and restores."""
    return job_directory / LOGS / "history.jsonl"


def parse_call_number(directory_name: str) -> int:
    """Return the number in the name of a call's checkpoint directory, or 0 for any other name."""
    number = directory_name.removeprefix(CALL_PREFIX)
    return int(number) if number != directory_name and number.isascii() and number.isdigit() else 0
