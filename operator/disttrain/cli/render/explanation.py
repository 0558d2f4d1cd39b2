"""The sections of `disttrain explain`.

The text is derived from the operator's planner (through `disttrain.cli.preview`) and from its manifest builders.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Any

from disttrain.cli import preview
from disttrain.cli.render import formatting
from disttrain_contract import paths
from disttrain_contract.env import InstrumentationLevel, ResumePolicy, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.launch_line import LaunchLine, read_spec_line
from disttrain_contract.strategy import ALL_REDUCE, DILOCO, MODEL_AVERAGING, NONE, Compression, StrategyConfig
from disttrain_operator.core import admission, group
from disttrain_operator.core.actions import CreateClaim, CreatePod, CreateService
from disttrain_operator.core.model import CleanPodPolicy, Job, RuleAction
from disttrain_operator.manifests import permissions, pod

LOCAL_METHODS = frozenset({MODEL_AVERAGING, DILOCO, "asyncRing", "roundRobin", "gossip"})
"""The methods whose replicas are known to train independently. A method that is not described here is only named."""
CLEANUP_TEXT = {
    CleanPodPolicy.RUNNING: "running pods are then deleted, and terminated pods are kept for their logs",
    CleanPodPolicy.ALL: "all pods are then deleted with their logs (the volume or bucket keeps a copy)",
    CleanPodPolicy.NONE: "no pods are deleted",
}
ACTION_TEXT = {
    RuleAction.FAIL: "the job fails immediately",
    RuleAction.RESTART_GROUP: "the group restarts, and the failure counts against the budget",
    RuleAction.IGNORE: "the group restarts, and the failure does not count against the budget",
}


def describe_objects(job: Job) -> Iterator[str]:
    """Describe the Kubernetes objects that the operator creates for the job."""
    actions = preview.first_actions(job)
    for action in actions:
        match action:
            case CreateService():
                yield f"Service {job.name}, headless, for the workers' DNS names"
            case CreateClaim(claim):
                kind = claim.storage_class or "the cluster's default StorageClass"
                yield (
                    f"PersistentVolumeClaim {claim.name}: {claim.size}, {', '.join(claim.access_modes)}, {kind}; "
                    "kept when the job is deleted"
                )
            case _:
                pass
    indices = [action.index for action in actions if isinstance(action, CreatePod)]
    if indices:
        yield _describe_pods(job, indices)
    yield from _describe_pod_additions(job)
    if placement := admission.describe_placement(job):
        yield placement
    if job.spec.queue is not None:
        yield f"a Workload in Kueue's queue {job.spec.queue}; the pods exist only while it is admitted"
    if job.spec.suspend:
        yield "nothing yet, because spec.suspend is true; start it with disttrain resume"
    if job.spec.claim is not None and job.spec.claim.size is None:
        yield f"no claim: {job.spec.claim.name} must already exist and be writable; until then the job waits"


def _describe_pods(job: Job, indices: list[int]) -> str:
    first = f"{job.name}-{indices[0]}"
    last = f"{job.name}-{indices[-1]}"
    names = first if first == last else f"{first} … {last}"
    spec = pod.build_pod(job, 0, 1, pod.AgentEndpoint(url=""))["spec"]
    container = spec["containers"][0]
    standbys = f" (including {formatting.pluralize(job.spec.standby, 'standby')})" if job.spec.standby else ""
    return (
        f"{formatting.pluralize(len(indices), 'pod')} {names}{standbys}: {container['image']}, "
        f"{_describe_resources(container)}, "
        f"/dev/shm {pod.shared_memory_size(job)}, {job.spec.grace_seconds} s grace period"
    )


def _describe_pod_additions(job: Job) -> Iterator[str]:
    template = pod.build_template(job, pod.AgentEndpoint(url=""))
    others = [*template["spec"]["initContainers"][:-1], *template["spec"]["containers"][1:]]
    if others:
        yield f"each pod also runs {', '.join(str(container.get('name')) for container in others)}"
    if privileges := permissions.list_privileges(template):
        yield (
            f"the pods need {', '.join(map(str, privileges))}; the job fails unless the chart value podPermissions "
            "and the namespace's Pod Security level allow that"
        )


def _describe_resources(container: Mapping[str, Any]) -> str:
    resources = container.get("resources") or {}
    amounts = resources.get("limits") or resources.get("requests") or {}
    return ", ".join(f"{name} {amount}" for name, amount in amounts.items()) or "no resource requests"


def describe_runtime(job: Job) -> Iterator[str]:
    """Describe the runtime from which the pods start."""
    if (runtime := job.status.runtime) is not None:
        allowed = ", ".join(runtime.allowed_overrides) or "nothing"
        yield f"{runtime.ref.describe()}, copied when the job is accepted; the job may override {allowed}"


def describe_preparation(job: Job) -> Iterator[str]:
    """Describe how the source and the packages get into the pods."""
    config = job.run
    job_dir = paths.job_dir(paths.CHECKPOINT_MOUNT, job.name)
    if (source := config.source) is not None:
        if source.archive:
            yield f"the uploaded archive {paths.source_archive(job_dir, source.archive)}, verified by its digest"
        elif source.repository:
            secret = f", with the credentials in Secret {source.secret}" if source.secret else ""
            yield f"{source.revision or 'the default branch'} of {source.repository}{secret}, resolved to one commit"
        else:
            yield f"the keys of ConfigMap {source.config_map} as files; later changes do not affect the job"
        directory = job_dir / paths.WORK / (config.working_dir or "")
        directory_text = config.working_dir if (config.working_dir or "").startswith("$(") else directory
        yield f"copied once to {job_dir / paths.WORK}, which is writable; the program starts in {directory_text}"
    if (pip := config.pip) is not None:
        parts = [pip.requirements_file] if pip.requirements_file else []
        parts += [formatting.pluralize(len(pip.packages), "requirement")] if pip.packages else []
        yield (
            f"pip installs {' and '.join(parts)} once, to {job_dir / paths.PACKAGES}; it keeps the packages of the "
            "image that satisfy the requirements"
        )


def describe_program(job: Job, program: str, processes: int) -> Iterator[str]:
    """Describe the program, the number of ranks and the strategy."""
    workers = job.spec.workers
    auto = job.spec.processes is None
    counted = " (auto: one per GPU, or one without GPU)" if auto else ""
    each = formatting.pluralize(processes, "process", "processes")
    yield f"{program}"
    yield (
        f"{formatting.pluralize(workers, 'worker')} × {each} = "
        f"{formatting.pluralize(workers * processes, 'rank')}{counted}"
    )
    config = job.run
    if config.entrypoint:
        yield "disttrain's training loop: DDP, a resumable sampler, checkpoints, evaluation, progress"
        yield f"strategy: {_describe_strategy(config.strategy)}; NCCL with GPUs, gloo without"
    else:
        yield (
            f"like torchrun --nnodes {workers} --nproc-per-node {processes}: RANK, WORLD_SIZE, LOCAL_RANK, "
            "MASTER_ADDR, MASTER_PORT are set"
        )
        yield from _describe_launch(read_spec_line(job.raw_spec), config)


def _describe_launch(line: LaunchLine, config: RunConfig) -> Iterator[str]:
    launcher = line.launchers[0].name if line.launchers else line.find_script(config)
    if launcher is not None and config.instrumentation != InstrumentationLevel.NONE:
        yield f"the command runs once in each pod, and the agent starts and restarts the ranks of {launcher}"
    elif line.runs_per_pod(config):
        yield "the command runs once in each pod, where RANK and WORLD_SIZE count pods"
    if config.independent_workers or config.instrumentation == InstrumentationLevel.NONE:
        yield "whether the workers form one process group is not checked"
    else:
        yield "the job fails if the workers train without one common process group (spec.independentWorkers)"


def _describe_strategy(strategy: StrategyConfig) -> str:
    """Describe the parallelism and the synchronization method."""
    parallelism = strategy.parallelism
    if strategy.is_replicated:
        return f"data parallel, {_describe_synchronization(strategy)}"
    axes = [f"{parallelism.stages} stages ({parallelism.schedule})"] if parallelism.stages > 1 else []
    axes += [f"tensor parallel ({parallelism.tensor} ranks)"] if parallelism.tensor > 1 else []
    axes += [f"parameters sharded ({parallelism.shard})"] if parallelism.shard != NONE else []
    is_all_reduce = strategy.synchronization.method == ALL_REDUCE
    return " × ".join(["data parallel", *axes]) + (
        _describe_compression(strategy.compression) if is_all_reduce else f", {_describe_synchronization(strategy)}"
    )


def _describe_synchronization(strategy: StrategyConfig) -> str:
    how = strategy.synchronization
    if how.method == "parameterServer":
        servers = f"on {formatting.pluralize(how.servers, 'rank')}" if how.servers else "on all ranks"
        servers += ", rounded up to whole replicas" if how.servers and not strategy.is_replicated else ""
        age = f"up to {formatting.pluralize(how.max_staleness, 'step')} old" if how.max_staleness else "at every step"
        return f"parameterServer {servers}, {age}{_describe_compression(strategy.compression)}"
    if how.method in LOCAL_METHODS:
        interval = (
            f"every {formatting.pluralize(how.every_steps, 'step')}" if how.every_steps else "at the default interval"
        )
        return (
            f"{how.method}: replicas train independently and exchange parameters "
            f"{interval}{_describe_compression(strategy.compression, 'deltas')}"
        )
    if how.method != ALL_REDUCE:
        return f"synchronized with {how.method}{_describe_compression(strategy.compression, 'messages')}"
    buckets = f", in buckets of {how.bucket_megabytes} MB" if how.bucket_megabytes else ""
    graph = ", with a static graph" if how.static_graph else ""
    return f"{how.method} at every step{_describe_compression(strategy.compression)}{buckets}{graph}"


def _describe_compression(compression: Compression, subject: str = "gradients") -> str:
    feedback = " with error feedback" if compression.error_feedback else ""
    return f", {subject} compressed with {compression.method}{feedback}" if compression.method != NONE else ""


def describe_checkpoints(job: Job) -> Iterator[str]:
    """Describe the interval, location and retention of checkpoints, and the resume policy."""
    if not job.spec.has_storage:
        yield _describe_no_volume(job)
        return
    config = job.run
    checkpoint = config.checkpoint
    job_dir = paths.job_dir(paths.CHECKPOINT_MOUNT, job.name)
    every = (
        formatting.pluralize(checkpoint.every_steps, "step")
        if checkpoint.every_steps
        else formatting.format_duration(checkpoint.every_seconds or 0)
    )
    how = "in the background" if checkpoint.asynchronous else "blocking training"
    who = "" if config.entrypoint else f"{_name_managed_programs(config)}: "
    yield f"{who}every {every}, {how}, to {job_dir}/{paths.CHECKPOINTS}; keeps the newest {checkpoint.keep}"
    if checkpoint.is_remote_only:
        yield f"each pod has its own {job_dir} in ephemeral storage, which is uploaded to {checkpoint.remote}"
    elif checkpoint.remote:
        yield f"each of these checkpoints is also copied to {checkpoint.remote}"
    program = "entrypoint" if config.entrypoint else "command"
    program += (", source" if config.source else "") + (", pip" if config.pip else "")
    yield _describe_resume(checkpoint.resume, f"{job_dir}/{paths.PREVIOUS_RUNS}", program)
    if not config.entrypoint:
        place = "is on the volume and persists across pods"
        if checkpoint.is_remote_only:
            place = "is not shared while ranks run, and a lost pod loses the files since its last upload"
        yield f"any other program: only what it saves itself; DISTTRAIN_JOB_DIR={job_dir} {place}"


def _name_managed_programs(config: RunConfig) -> str:
    """Name the commands whose state the runtime saves and restores."""
    if config.instrumentation == InstrumentationLevel.FULL:
        return "with Hugging Face Trainer, Lightning or TrainingContext"
    return "with TrainingContext or an explicitly imported integration"


def _describe_resume(policy: str, archive: str, program: str) -> str:
    if policy == ResumePolicy.NEVER:
        return (
            "resume: Never; it starts from step 0 and moves the checkpoints of an earlier job of this name to "
            f"{archive}"
        )
    resumes = f"resume: {policy}; it continues from the checkpoints of an earlier job of this name"
    if policy == ResumePolicy.ALWAYS:
        return f"{resumes}, even if the run has changed"
    return f"{resumes}, but fails if {program}, args, image or env differ"


def _describe_no_volume(job: Job) -> str:
    if job.spec.runs_task:
        return "nothing: there is no spec.checkpoint, so a failure that no rank survives restarts training from step 0"
    return "nothing on a volume: there is no spec.checkpoint, so what the command writes in its pods is lost with them"


def describe_recovery(job: Job, processes: int) -> Iterator[str]:
    """Describe the planner's response to each kind of failure."""
    ranks = job.spec.workers * processes
    yield (
        f"a pod or its node is lost: {_describe_outcome(job, preview.after_pod_loss(job), survivors=ranks - processes)}"
    )
    if job.spec.min_workers is not None:
        size = group.workers_per_replica(job, processes)
        yield _describe_shrinking(job, -(-job.spec.min_workers // size) * size)
    end = preview.count_failures_until_failed(job)
    code = preview.after_failure(job, FailureClass.CODE)
    budget = f"; the job fails at failure {end} (spec.recovery.budget.failures: {job.spec.max_failures})"
    yield (
        "the program fails: "
        f"{_describe_outcome(job, code, survivors=ranks - 1)}{budget if end and not code.ends else ''}"
    )
    if not job.spec.runs_task:
        yield from _describe_command_recovery(job, ranks)
    elif ranks > 1:
        yield f"all ranks are lost: training resumes from {_describe_fallback(job)}"
    yield (
        "the program cannot be started or imported: "
        f"{_describe_outcome(job, preview.after_failure(job, FailureClass.ENTRYPOINT, 64), survivors=0)}"
    )
    for rule in job.spec.rules:
        when = f"exit code {', '.join(map(str, sorted(rule.exit_codes)))}" if rule.exit_codes else str(rule.reason)
        yield f"rule: {when}: {ACTION_TEXT[rule.action]}"


def _describe_command_recovery(job: Job, ranks: int) -> Iterator[str]:
    """Describe the recovery of each kind of command. Which kind the job has is known only once it runs."""
    config = job.run
    state = f"all ranks restart from {_describe_fallback(job)}"
    if config.in_process_recovery and ranks > 1:
        state = f"the other ranks keep running and transfer their state; if that is not possible, {state}"
    yield f"{_name_managed_programs(config)}: {state}"
    if config.in_process_recovery and ranks > 1 and config.buddy_every_steps != 0:
        yield (
            "FSDP2 with Trainer or TrainingContext: all ranks restart from in-memory copies, which take twice a "
            "rank's shard and are turned off if they do not fit"
        )
    yield "any other program: all ranks restart, and the command resumes from its own checkpoints"
    if config.instrumentation == InstrumentationLevel.NONE:
        yield "steps, hangs and NaN weights are not observed, because spec.instrumentation is None"
        return
    for finding, failure_class, is_failure in (
        ("hangs", FailureClass.HANG, config.fails_on_hang or job.spec.recovers_from_hangs),
        ("has NaN weights", FailureClass.NON_FINITE, config.fails_on_non_finite),
    ):
        response = f"a condition and an event report it; to act on it, add a rule with onReason: {failure_class}"
        if is_failure:
            response = _describe_outcome(job, preview.after_failure(job, failure_class), survivors=0)
        yield f"an unchanged script {finding}: {response}"


def _describe_shrinking(job: Job, min_workers: int) -> str:
    outcome = preview.after_pod_loss(replace(job, spec=replace(job.spec, standby=0)))
    remaining = formatting.pluralize(outcome.workers, "worker")
    if outcome.workers == job.spec.workers:
        return f"spec.elastic: the group cannot shrink, because it needs at least {remaining}"
    batch = (
        "the global batch and the sample order stay the same"
        if job.run.entrypoint
        else "the command must handle a different WORLD_SIZE"
    )
    return (
        f"without a standby, the group continues with {remaining} (at least {min_workers}) "
        f"and grows when the pods are replaced; {batch}"
    )


def _describe_outcome(job: Job, outcome: preview.Outcome, *, survivors: int) -> str:
    if outcome.ends:
        return "the job fails immediately"
    standby = "a standby replaces it, " if outcome.promotes else ""
    counts = "counts" if outcome.charged else "does not count"
    return f"{standby}{_describe_state_source(job, survivors)}; {counts} against the budget"


def _describe_state_source(job: Job, survivors: int) -> str:
    """Describe where the state comes from. Only in-process recovery keeps ranks running (docs/design/0009)."""
    if not job.spec.runs_task:
        return "the group forms again"
    if survivors < 1:
        return f"no rank survives, so training resumes from {_describe_fallback(job)}"
    config = job.run
    # Only all-reduce is known to end every step in a sync point.
    is_all_reduce = config.strategy.synchronization.method == ALL_REDUCE
    rollback = "" if is_all_reduce else "; any steps since the last sync point are repeated"
    if not config.strategy.is_replicated:
        copies = (
            "" if config.buddy_every_steps == 0 else f", else from in-memory copies ({_describe_copy_interval(config)})"
        )
        memory = (
            "; copies and checkpoints together take twice a rank's shard, and copies that do not fit are turned off"
        )
        return (
            f"the other ranks keep running; lost shards come from replicas{copies}, else from {_describe_fallback(job)}"
            f"{rollback}{memory if copies else ''}"
        )
    transfer = "the other ranks keep running and transfer their state"
    return f"{transfer}, so no completed step is lost" if is_all_reduce else f"{transfer}{rollback}"


def _describe_copy_interval(config: RunConfig) -> str:
    every = config.buddy_every_steps
    return f"every {formatting.pluralize(every, 'step')}" if every else "as often as possible within 3 % of the time"


def _describe_fallback(job: Job) -> str:
    return "the newest checkpoint" if job.spec.has_storage else "step 0"


def describe_completion(job: Job) -> Iterator[str]:
    """Describe how the job finishes, its deadlines and its cleanup."""
    spec = job.spec
    yield f"succeeds when all workers exit with code 0; {CLEANUP_TEXT[spec.clean_pod_policy]}"
    for limit, subject in (
        (spec.startup_deadline, "fails if it is not running within"),
        (spec.active_deadline, "fails after being active for"),
        (spec.ttl, "once finished, the job is deleted after"),
    ):
        if limit is not None:
            yield f"{subject} {formatting.format_duration(limit / timedelta(seconds=1))}"
