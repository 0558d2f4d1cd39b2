"""The features with which the runtime takes part in a program, and the variable that switches them off.

`DISTTRAIN_DISABLE=atomic-saves,step-timing` switches two off. Each `Patch` of the runtime belongs to one feature. This
module loads in every Python process of a job, so it imports little.
"""

from __future__ import annotations

from enum import Enum

DISABLE_VARIABLE = "DISTTRAIN_DISABLE"
"""The names of the features that are off, separated by commas. A job may set it in `spec.env`."""


class Switch(Enum):
    """The effect of `DISABLE_VARIABLE` on a feature."""

    PATCHES = "patches"
    """Its patches are not installed, and its guarded functions do nothing."""
    ENTRY = "entry"
    """Its code checks the switch once, before it starts. A patch is never left out, because the rest depends on it."""
    NONE = "none"
    """It cannot be switched off."""


class Feature(str, Enum):
    """A part of the runtime that changes other packages or can fail by itself. The value is the name of its switch.

    Attributes:
        label: The name in messages, which continue with "is off".
        purpose: A description of the feature.
        loss: The job's loss without the feature, or why it has no switch.
        switch: How the feature is switched off.
    """

    label: str
    purpose: str
    loss: str
    switch: Switch

    def __new__(cls, name: str, label: str, purpose: str, loss: str, switch: Switch = Switch.PATCHES) -> Feature:
        """Create a member from its entry below."""
        member = str.__new__(cls, name)
        member._value_ = name
        member.label, member.purpose, member.loss, member.switch = label, purpose, loss, switch
        return member

    # Starting ranks
    PRELOADING = (
        "preloading", "preloading",
        "Imports packages once in a fork server, and makes them behave as if each rank had imported them.",
        "Each rank imports its packages itself, so a restart takes longer",
        Switch.ENTRY,
    )  # fmt: skip
    LAUNCHERS = (
        "launchers", "starting the ranks of a launcher in the agent",
        "Lets the agent start the ranks of torchrun, `accelerate launch` and deepspeed.",
        "A launcher starts its own ranks, which cannot recover from memory. A shell line without one runs once per pod",
    )  # fmt: skip
    PIP_LOCK = (
        "pip-lock", "the lock around pip install",
        "Runs a `pip install` of the command once in each pod.",
        "The ranks of a pod may install the same package at once",
    )  # fmt: skip
    FRAMEWORK_DEFAULTS = (
        "framework-defaults", "the choice of defaults for Accelerate and Lightning",
        "Makes Accelerate and Lightning join the job's group if a script keeps their defaults.",
        "The script must choose its devices and nodes itself",
    )  # fmt: skip
    GROUP_CHECK = (
        "group-check", "the check of the process group",
        "Tells the agent which process group each process joins.",
        "Ranks that train apart or wait for a wrong group are not noticed",
    )  # fmt: skip
    QUIET_LOOKUPS = (
        "quiet-lookups", "the suppression of reverse DNS lookups",
        "Keeps torch from looking up the host names of pods when a script creates its own group.",
        "torch may warn that it cannot find a host name",
    )  # fmt: skip

    # Observing a program
    STEP_COUNTING = (
        "step-counting", "step counting",
        "Counts the steps of any script through the hooks of `torch.optim`.",
        "Only spec.instrumentation: None removes it, because the status of all other features depends on it",
        Switch.NONE,
    )  # fmt: skip
    RESUME_DETECTION = (
        "resume-detection", "detection of loaded weights",
        "Notices whether a restarted script loads weights.",
        "The status may not know whether a restarted script has started over",
    )  # fmt: skip
    UNPROTECTED_WARNING = (
        "unprotected-warning", "the warning about unprotected training",
        "Counts the backward passes outside any protected loop.",
        "The status does not say that a failure may start training over",
    )  # fmt: skip
    NAN_DETECTION = (
        "nan-detection", "NaN detection",
        "Checks a script's weights now and then, before each save, and at the end.",
        "A script without snapshots can save NaN weights unnoticed, and its resumed step may be unknown",
    )  # fmt: skip
    STACK_SAMPLING = (
        "stack-sampling", "stack sampling",
        "Samples the training thread, so that the agent can tell slow work from a hang, and to name slow lines.",
        "Hangs are judged with less evidence",
    )  # fmt: skip
    STEP_TIMING = (
        "step-timing", "step timing",
        "Times the parts of a step, also in a task.",
        "Slow ranks and slow loaders are not found",
    )  # fmt: skip
    DEBUGGER = (
        "debugger", "the connection to pdb",
        "Lets pdb take its commands from `disttrain debug`.",
        "A breakpoint fails the rank, which has no terminal",
    )  # fmt: skip
    EXIT_DETECTION = (
        "exit-detection", "detection of hidden crashes",
        "Records how a rank ends if its shell would hide the exit code.",
        "A crash that a shell hides, as in a pipe to tee, is not noticed",
    )  # fmt: skip
    PEER_TRACEBACKS = (
        "peer-tracebacks", "shortening the tracebacks of lost peers",
        "Prints one line instead of a traceback if a rank fails only because its peer is gone.",
        "Each rank prints a traceback when one fails",
    )  # fmt: skip
    ZERO_DETECTION = (
        "zero-detection", "detection of DeepSpeed ZeRO",
        "Keeps a job with ZeRO at its size.",
        "An elastic job may change to a size at which its checkpoints do not load",
    )  # fmt: skip

    # Protecting a script's files
    ATOMIC_SAVES = (
        "atomic-saves", "atomic saving",
        "Writes the file of `torch.save` under another name, and renames it.",
        "A kill during a save can leave an incomplete file",
    )  # fmt: skip
    SAVE_PROTECTION = (
        "save-protection", "protection of the script's saves",
        "Records a script's saves, checks the weights first, and undoes an interrupted save after a restart.",
        "A restarted script may load files of different steps or overwrite a later save",
    )  # fmt: skip
    REPEATED_FILES = (
        "repeated-files", "support for files in repeated steps",
        "Flushes logs, takes a snapshot after a save, and lets a repeated step remove or create the same path again.",
        "A repeated step may fail on the files of its first attempt, and logs may lose rows",
    )  # fmt: skip
    FILE_LOOKUPS = (
        "file-lookups", "the record of missed files",
        "Records the paths that a script looks for and how it writes them, if its pods share only a bucket.",
        "A rank can miss another pod's file unnoticed, and a table that several pods write always fails the job",
    )  # fmt: skip
    SEEDS = (
        "seeds", "repeating the script's seeds",
        "Gives each start of a rank the same seeds where its set-up sets none.",
        "A set-up without a seed draws other numbers after a restart, such as another split of the data",
    )  # fmt: skip
    OUTPUT_FOLDERS = (
        "output-folders", "keeping the script's output folder",
        "Lets a set-up that refuses, clears, numbers or dates its output folder run again.",
        "A restarted script may refuse or clear its earlier output, or write to a new folder",
    )  # fmt: skip
    TRACKERS = (
        "trackers", "continuation of tracker runs",
        "Continues the runs of MLflow, Weights & Biases and TensorBoard, and flushes them at each snapshot.",
        "Each restart begins a new run, and may lose the last values",
    )  # fmt: skip

    # Recovering a program
    RECOVERY = (
        "recovery", "the recovery of scripts",
        "Records and restores the losses, the loaders and the DDP buckets of each protected program.",
        "A script gets no snapshots or checkpoints, and restarts with only its own saves. A Task is not affected",
        Switch.ENTRY,
    )  # fmt: skip
    BACKGROUND_SNAPSHOTS = (
        "background-snapshots", "copying snapshots in the background",
        "Copies a large state during the next step, and from a GPU into registered memory. Calls that free its memory "
        "or capture a CUDA graph wait for that.",
        "Training waits for each snapshot, so snapshots are rarer and a failure repeats more steps",
        Switch.ENTRY,
    )  # fmt: skip
    EARLY_FETCH = (
        "early-fetch", "fetching snapshots during the set-up",
        "Creates a script's process group through the runtime, and starts to fetch the snapshot there.",
        "A recovery takes longer",
    )  # fmt: skip
    TRAINER = (
        "trainer", "the Trainer integration",
        "Protects the Trainer of Hugging Face.",
        "A failure restarts the script, which has only its own checkpoints",
        Switch.ENTRY,
    )  # fmt: skip
    LIGHTNING = (
        "lightning", "the Lightning integration",
        "Protects the Trainer of Lightning.",
        "A failure restarts the script, which has only its own checkpoints",
        Switch.ENTRY,
    )  # fmt: skip
    LOOPS = (
        "loops", "resuming loops",
        "Rewrites a script's own loops, and follows and restores their position.",
        "A failure restarts the script, which has only its own checkpoints",
        Switch.ENTRY,
    )  # fmt: skip
    PROTECT = (
        "protect", "protect()",
        "Follows and restores the position of the loader that a script has passed to `protect`.",
        "A failure restarts the script, which has only its own checkpoints",
        Switch.ENTRY,
    )  # fmt: skip
    RENDEZVOUS = (
        "rendezvous", "the runtime's rendezvous",
        "Lets the runtime abandon a process group that is still connecting.",
        "A task needs it. For a script, switch early-fetch off",
        Switch.NONE,
    )  # fmt: skip
    STRATEGIES = (
        "strategies", "spec.strategy",
        "Runs the optimizer of a task on a sharded model, and gives the DDP wrappers of a script a communication hook.",
        "It acts only where spec.strategy asks for it",
        Switch.NONE,
    )  # fmt: skip
    VERIFICATION = (
        "verification", "verification",
        "Records the steps and guards the files in `disttrain verify`.",
        "It acts only in that command",
        Switch.NONE,
    )  # fmt: skip
    ELASTICITY = (
        "elasticity", "spec.elastic",
        "Changes the number of workers, unless the program's checkpoints depend on it.",
        "Remove spec.elastic instead",
        Switch.NONE,
    )  # fmt: skip
    IMPORT_HOOKS = (
        "import-hooks", "attaching",
        "Attaches the other features when the program imports their packages.",
        "It only acts for other features",
        Switch.NONE,
    )  # fmt: skip


DEPENDENTS = {
    Feature.RECOVERY: (Feature.EARLY_FETCH, Feature.TRAINER, Feature.LIGHTNING, Feature.LOOPS),
    # The records of saves tell a loop whether its script has resumed by itself, and which files its set-up has cleared.
    Feature.SAVE_PROTECTION: (Feature.ATOMIC_SAVES, Feature.REPEATED_FILES, Feature.OUTPUT_FOLDERS, Feature.LOOPS),
    Feature.REPEATED_FILES: (Feature.OUTPUT_FOLDERS,),
}
"""The features that are switched off together with another, because they would not work or give a wrong result."""


def parse_disabled(text: str) -> tuple[Feature, ...]:
    """Return the features that a value of `DISABLE_VARIABLE` switches off, followed by their dependents.

    This ignores the wrong names, which `describe_mistake` finds.
    """
    names = _split_names(text)
    named = [each for each in Feature if each.value in names and each.switch is not Switch.NONE]
    return tuple(dict.fromkeys([*named, *(each for cause in named for each in DEPENDENTS.get(cause, ()))]))


def describe_mistake(text: str) -> str | None:
    """Return an error message if a value of `DISABLE_VARIABLE` names anything but a feature with a switch."""
    switches = [each.value for each in Feature if each.switch is not Switch.NONE]
    if (name := next((name for name in _split_names(text) if name not in switches), None)) is None:
        return None
    if fixed := next((each for each in Feature if each.value == name), None):
        return f"{DISABLE_VARIABLE} names {name}, which cannot be switched off. {fixed.loss}"
    return f"{DISABLE_VARIABLE} names {name!r}, which is not a feature. Use any of: {', '.join(sorted(switches))}"


def _split_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]
