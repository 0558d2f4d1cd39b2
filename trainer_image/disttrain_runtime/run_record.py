"""The record of which run wrote a set of checkpoints, and how a new job treats them. No I/O."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import Enum, auto
from os.path import commonprefix

from disttrain_contract import env as contract
from disttrain_contract.credentials import redact_arguments, redact_text
from disttrain_contract.decode import build
from disttrain_contract.env import ResumePolicy, RunConfig
from disttrain_contract.formats import encode_versioned, parse_versioned
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.errors import RunChangedError
from disttrain_runtime.system.hashing import hash_description, seal_hashes

MAX_RECORD_BYTES = 8 * 1024 * 1024
"""Larger than any record that a valid spec can produce."""
REVISION_SEPARATOR = "#"
_CONCEALED = re.compile(r"(?<=#)[0-9a-f]{16}::?[0-9a-f]{16}$")
_INPUTS = "spec.inputs"
"""A new field would change the digests of the records that checkpoints hold."""
_MAX_VALUE_CHARS = 90
_MAX_DIFFERENCE_CHARS = 520
"""Failure messages are truncated at 1000 characters, and the advice at their end must survive."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """The identity of a run. Runs that differ only in `job_uid` are the same run."""

    job_uid: str
    """The job that wrote this record. It is never checked against the record again."""
    entrypoint: str
    args: tuple[str, ...] = ()
    image: str = ""
    """Empty outside Kubernetes."""
    image_digest: str = ""
    """Empty if the kubelet did not report one."""
    env_hashes: Mapping[str, str] = field(default_factory=dict)
    """The hash of each literal `spec.env` value, by variable name, and under `_INPUTS` that of `spec.inputs`."""
    source_digest: str = ""
    """Empty without `spec.source`."""
    packages_digest: str = ""
    """The digest of the requirements, or empty without `spec.pip`."""
    strategy: str = ""
    """The settings of a command's `spec.strategy`. A task can load its checkpoints under another strategy."""


class Action(Enum):
    """The action of a new job for the checkpoints that it finds."""

    USE = auto()
    """Restore the newest one, if there is any."""
    ARCHIVE = auto()
    """Keep them under another name and start from step 0."""
    REFUSE = auto()
    """Stop without changing anything."""


def is_update(old_id: str, new_id: str) -> bool:
    """Return whether two values of `JobIdentity.code_id` belong to different revisions of one job."""
    return old_id != new_id and old_id.partition(REVISION_SEPARATOR)[0] == new_id.partition(REVISION_SEPARATOR)[0]


def restore_job_path(text: str, environment: Mapping[str, str]) -> str:
    """Return the text as it would be if the job's directory had not been renamed or copied."""
    if not (first := environment.get(contract.FIRST_JOB_DIR)) or not (current := environment.get(contract.JOB_DIR)):
        return text
    return re.sub(re.escape(current) + r"(?![\w.-])", lambda _: first, text)


def build_record(job_uid: str, run: RunConfig, env: Mapping[str, str]) -> RunRecord:
    """Describe the run of a job from its configuration and the environment of a rank."""
    inputs = {_INPUTS: digest} if (digest := env.get(contract.INPUTS_DIGEST)) else {}
    return RunRecord(
        job_uid=job_uid,
        entrypoint=run.entrypoint or shlex.join(restore_job_path(word, env) for word in run.command),
        args=tuple(restore_job_path(word, env) for word in run.args),
        image=env.get(contract.IMAGE, ""),
        image_digest=env.get(contract.IMAGE_DIGEST, ""),
        env_hashes=json.loads(env.get(contract.ENV_HASHES, "{}")) | inputs,
        source_digest=env.get(contract.SOURCE_DIGEST, ""),
        packages_digest=env.get(contract.PACKAGES_DIGEST, ""),
        strategy="" if run.entrypoint else _describe_strategy(run.strategy),
    )


def _describe_strategy(strategy: StrategyConfig) -> str:
    sections = strategy.synchronization, strategy.compression
    changed = (sorted(asdict(each).items() - asdict(type(each)()).items()) for each in sections)
    settings = [f"{name}={value}" for items in changed for name, value in items if name != "method"]
    return ",".join([strategy.describe_methods(), *settings])


def encode_record(record: RunRecord) -> bytes:
    """Return the contents of `run.json`."""
    return encode_versioned(asdict(_conceal(record, record.job_uid)), indent=1, version=2) + b"\n"


def _conceal(record: RunRecord, job_uid: str) -> RunRecord:
    """Remove the credentials from a command. A hash under the key of a job still shows whether they have changed."""
    words = [record.entrypoint, *record.args]
    option = record.entrypoint.rpartition(" ")[2]  # Its value may be the first of the arguments.
    redacted = [redact_text(record.entrypoint), *redact_arguments([option, *record.args])[1:]]
    entrypoint, *args = (
        _CONCEALED.sub(lambda match: seal_hashes(match[0], job_uid), word)
        if word == text or _CONCEALED.search(word)
        else f"{text}#{seal_hashes(hash_description(word), job_uid)}"
        for word, text in zip(words, redacted, strict=True)
    )
    return replace(record, entrypoint=entrypoint, args=tuple(args))


def decode_record(data: bytes | None) -> RunRecord | None:
    """Parse the contents of `run.json`. Return None if they are missing, damaged or of a later format."""
    try:
        return build(RunRecord, parse_versioned(data or b""))
    except ValueError:
        return None


def resolve_policy(policy: str, earlier_uid: str, has_succeeded: Callable[[str], bool]) -> str:
    """Return the policy that applies to the checkpoints of an earlier job, which is never `IfUnfinished`.

    Args:
        policy: The `ResumePolicy` of the new job.
        earlier_uid: The UID of the job that has used the checkpoints last, or an empty string if it is unknown.
        has_succeeded: Returns whether the job with a UID has succeeded. It is called only if that matters.
    """
    if policy != ResumePolicy.IF_UNFINISHED:
        return policy
    if earlier_uid and has_succeeded(earlier_uid):
        return ResumePolicy.NEVER
    return ResumePolicy.IF_UNCHANGED


def choose_action(policy: str, recorded: RunRecord | None, run: RunRecord, *, has_checkpoints: bool) -> Action:
    """Decide the action of a new job, given the result of `resolve_policy`.

    Checkpoints without a record cannot be shown to be unchanged.
    """
    if policy == ResumePolicy.NEVER:
        return Action.ARCHIVE
    if policy == ResumePolicy.ALWAYS or not has_checkpoints:
        return Action.USE
    if recorded is None:
        return Action.REFUSE
    return Action.REFUSE if any(list_differences(recorded, run)) else Action.USE


def list_differences(old: RunRecord, new: RunRecord) -> Iterator[str]:
    """Yield one short phrase for each part of the run that changed."""
    old, new = _conceal(old, old.job_uid), _conceal(new, old.job_uid)
    if old.entrypoint != new.entrypoint:
        yield f"entrypoint was {_shorten(old.entrypoint)} and is now {_shorten(new.entrypoint)}"
    if old.args != new.args:
        yield _describe_args(old.args, new.args)
    if old.image != new.image:
        yield f"image was {_shorten(old.image) or 'none'} and is now {_shorten(new.image) or 'none'}"
    elif old.image_digest and new.image_digest and old.image_digest != new.image_digest:
        subject = "script's" if new.image == contract.LOCAL_IMAGE else "image"
        yield f"the {subject} digest was {old.image_digest[:19]} and is now {new.image_digest[:19]}"
    if old.source_digest != new.source_digest:
        yield f"the source was {old.source_digest[:19] or 'none'} and is now {new.source_digest[:19] or 'none'}"
    if old.packages_digest != new.packages_digest:
        yield "the requirements of spec.pip have changed"
    if old.strategy != new.strategy:
        yield f"the strategy was {old.strategy or 'none'} and is now {new.strategy or 'none'}"
    for name in sorted(old.env_hashes.keys() | new.env_hashes.keys()):
        before = old.env_hashes.get(name)
        after = new.env_hashes.get(name)
        if before != after:
            change = "added" if before is None else "removed" if after is None else "changed"
            yield "the files of spec.inputs have changed" if name == _INPUTS else f"env {name} was {change}"


def describe_differences(old: RunRecord, new: RunRecord, limit: int = _MAX_DIFFERENCE_CHARS) -> str:
    """Return all changes in at most `limit` characters, or an empty string if the runs are the same."""
    return _shorten("; ".join(list_differences(old, new)), limit)


def build_refusal(location: str, recorded: RunRecord | None, run: RunRecord) -> RunChangedError:
    """Return the error that names the difference and both ways forward."""
    if recorded is None:
        cause = "have no readable record of the run that wrote them (run.json), so it may have been a different one"
    else:
        cause = f"are from a different run: {describe_differences(recorded, run)}"
    advice = describe_ways_forward(run.image)
    return RunChangedError(f"the checkpoints in {_shorten(location, 160)} {cause}. Nothing was trained. {advice}")


def build_change_refusal(change: str, image: str) -> RunChangedError:
    """Return the error for a change that only the ranks can see, given as a noun phrase."""
    cause = f"the checkpoints are from a different run, and continuing would mix it with {change}"
    return RunChangedError(f"{cause}. Nothing was trained. {describe_ways_forward(image)}")


def describe_ways_forward(image: str) -> str:
    """Return how to continue from the files of a different run, and how to start over. `image` tells where it runs."""
    if image == contract.LOCAL_IMAGE:
        return (
            "Add --checkpoint-resume Always to continue from them, or --fresh to start from step 0 and keep them "
            "under another name"
        )
    if image:
        return (
            "Recreate this job with spec.checkpoint.resume: Always (run --checkpoint-resume) to continue from them, or "
            "with Never (--fresh) to start from step 0 and keep them under another name"
        )
    return "Pass --resume Always to continue from them, or choose another directory to start from step 0"


def _describe_args(old: tuple[str, ...], new: tuple[str, ...]) -> str:
    """Show only the part of the two lists that differs, with the option that a changed value belongs to."""
    start = len(commonprefix([old, new]))
    common_end = len(commonprefix([old[start:][::-1], new[start:][::-1]]))
    changed = (*old[start : len(old) - common_end][:1], *new[start : len(new) - common_end][:1])
    if start and old[start - 1].startswith("-") and not all(word.startswith("--") for word in changed):
        start -= 1
    before, after = (_shorten(shlex.join(args[start : len(args) - common_end])) for args in (old, new))
    if before and after:
        return f"args had [{before}] and now have [{after}]"
    return f"args now include [{after}]" if after else f"args no longer include [{before}]"


def _shorten(text: str, limit: int = _MAX_VALUE_CHARS) -> str:
    """Drop the middle: image tags and option values are at the end."""
    return text if len(text) <= limit else f"{text[: limit // 2 - 1]}…{text[-(limit // 2) :]}"
