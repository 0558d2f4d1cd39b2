"""Adapts a job to this machine: decides what becomes of the fields that need a cluster.

Each such field is emulated, ignored with a notice, or refused. Without root nothing can be mounted, so the files of a
volume are placed in the output directory, and its mount path is replaced wherever the job mentions it.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from disttrain.local import mount_paths
from disttrain.local.directory import get_artifact_secrets, get_input_links, get_source_mount, get_volumes_path
from disttrain.local.mount_paths import POD_JOB_DIR, PathReplacer
from disttrain.sdk.check import check
from disttrain.sdk.errors import BadInput
from disttrain_contract import names, paths
from disttrain_contract.env import JOB_DIR, LOCAL_IMAGE, RESERVED
from disttrain_operator.manifests import raw, template
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.pod import IMAGE_NAME

Manifest = dict[str, Any]

_IGNORED_FIELDS = ("resources", "sharedMemory", "nodeSelector", "tolerations", "priorityClassName", "queueName")
_REMOVED_FIELDS = ("runtimeRef", "suspend", "managedBy", "ttlSecondsAfterFinished")
"""These would keep the job from starting or delete its result."""
_GRACE = "terminationGracePeriodSeconds"
_KEY_REFERENCES = {"configMapKeyRef": "ConfigMap", "secretKeyRef": "Secret"}
_KEY = re.compile(r"(?!\.\.?$)[-._a-zA-Z0-9]+")


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalJob:
    """A job that can run on this machine.

    Attributes:
        manifest: The job, with local paths.
        files: The content of each file of its volumes. None stands for a directory.
        referenced_env: The values of the variables that come from a ConfigMap or a Secret.
        notices: The differences from a run on a cluster, for the user.
        link: The link to the output directory through which the job's text names it, which the run creates.
    """

    manifest: Manifest
    files: Mapping[Path, bytes | None]
    referenced_env: Mapping[str, str]
    notices: tuple[str, ...]
    link: Path | None = None


def adapt_job(
    job: Manifest,
    objects: Sequence[Manifest],
    output_dir: Path,
    environment: Mapping[str, str],
    exists: Callable[[Path], bool] = Path.exists,
) -> LocalJob:
    """Adapt a valid job to this machine.

    Args:
        job: The job's manifest.
        objects: The other objects in the job's file.
        output_dir: The directory that replaces the job's directory on the checkpoint volume.
        environment: The user's environment.
        exists: Returns whether a path exists on this machine.

    Raises:
        BadInput: The job needs a volume or a variable that is not available here.
    """
    flat, dropped = _flatten_template(job)
    spec = {name: value for name, value in flat.items() if name not in _REMOVED_FIELDS}
    sources = {(o["kind"], _get_name(o)): _read_data(o) for o in objects if o.get("kind") in _KEY_REFERENCES.values()}
    notices = list(_describe_ignored(flat, dropped, objects))
    link = mount_paths.choose_link(spec, output_dir, environment)
    named_dir = link or output_dir
    moved: dict[str, Path] = {}
    files: dict[Path, bytes | None] = {}
    if spec.get("checkpoint"):
        job_dir = named_dir if spec["checkpoint"].get("volume") else POD_JOB_DIR
        moved[str(paths.job_dir(paths.CHECKPOINT_MOUNT, job["metadata"]["name"]))] = job_dir
        moved[str(paths.CHECKPOINT_MOUNT)] = job_dir
        # Local checkpoints belong to their output directory, so two directories must not share their copies.
        if (remote := spec["checkpoint"].get("remote")) and output_dir.name != job["metadata"]["name"]:
            remote = f"{remote.rstrip('/')}/{re.sub(r'[^A-Za-z0-9._-]', '_', output_dir.name)}"
            spec["checkpoint"] = spec["checkpoint"] | {"remote": remote}
        if job_dir == POD_JOB_DIR:
            url = f"{remote.rstrip('/')}/{job['metadata'].get('namespace', 'default')}/{job['metadata']['name']}"
            notices.append(f"each worker has its own temporary ${JOB_DIR}, whose files are uploaded to {url}")
            if not spec.get("source") and not spec.get("workingDir"):
                notices.append("files that are saved to relative paths stay in the current directory")
    moved |= {str(paths.INPUTS): get_input_links(named_dir)} if spec.get("inputs") else {}
    for entry, volume in template.list_mounts(spec):
        if not volume:
            raise BadInput(f"spec.volumeMounts refers to the volume {entry['name']}, which is not in spec.volumes")
        mount, description, data = entry["mountPath"], *_find_volume_data(volume, sources)
        if data is not None:
            root = get_volumes_path(output_dir) / volume["name"]
            files |= {root: None} | {root / key: content for key, content in data.items()}
            moved[mount.rstrip("/")] = get_volumes_path(named_dir) / volume["name"] / entry.get("subPath", "")
            notices.append(f"{description} is in {root}, which replaces {mount} in the command and the environment")
        elif exists(Path(mount)):
            notices.append(f"{mount} on this machine is used in place of {description}")
        else:
            raise BadInput(
                f"the job mounts {description} at {mount}, but neither is available on this machine",
                hint=f"put the files in {mount}, or remove the volume and use a local path. A ConfigMap or a Secret "
                "can also be added to the job's file",
            )
    replacer = PathReplacer(moved, link if link in moved.values() else None, exists)
    spec = replacer.replace_in_spec(_expand_env_from(spec, sources))
    files = {path: replacer.replace_in_file(path, content) for path, content in files.items()}
    notices += replacer.list_notices()
    link = _check_link(link, spec, files, output_dir)
    working_dir = spec.get("workingDir")
    is_in_source = working_dir and spec.get("source") and not Path(working_dir).is_absolute()
    if working_dir and not is_in_source and not _is_available(working_dir, named_dir, exists):
        del spec["workingDir"]
        default = "the copy of spec.source" if spec.get("source") else "the current directory"
        notices.append(f"spec.workingDir {working_dir} does not exist here, so {default} is used")
    spec, secrets = _provide_artifact_secrets(spec, sources, get_artifact_secrets(output_dir), notices)
    return LocalJob(
        manifest=job | {"spec": spec},
        files=files | secrets | _list_source_files(spec.get("source") or {}, sources, get_source_mount(output_dir)),
        referenced_env=dict(_resolve_references(spec, sources, environment)),
        notices=tuple(notices),
        link=link,
    )


def _check_link(link: Path | None, spec: Manifest, files: Mapping[Path, bytes | None], output_dir: Path) -> Path | None:
    """Return the link if the job uses it. Raises BadInput if a shell would still split the output directory's path."""
    if link is None:
        return None
    words = [*(spec.get("command") or ()), *(spec.get("args") or ())]
    mounted = {path.name: content.decode(errors="replace") for path, content in files.items() if content}
    if spec.get("checkpoint") and re.search(r"[\s*?\[]", str(output_dir)):
        scripts = {name: text for name, text in mounted.items() if name.endswith(".sh")}
        scripts["the command"] = "\n".join(word for word in words if " " in word)
        mount_paths.check_scripts(scripts | mount_paths.read_shell_scripts(spec), output_dir)
    if str(link) in str(spec) or any(str(link) in text for text in mounted.values()):
        return link
    return None


def _flatten_template(job: Manifest) -> tuple[Manifest, list[str]]:
    """Return the spec with the template's settings moved to the short fields, and the settings that were dropped."""
    try:
        template.check_template(job["spec"])
    except SpecError as error:
        raise BadInput(str(error)) from error
    merged = template.build_user_template(job["spec"])
    pod = merged["spec"]
    trainer = template.get_trainer(merged["spec"])
    if trainer.get("command") or trainer.get("args"):
        raise BadInput("the container trainer sets a command or args", hint="move them to spec.command and spec.args")
    dropped = [name for name in pod if name not in (*template.POD_FIELDS, _GRACE, "containers")]
    dropped += [f"containers[{c.get('name')}]" for c in pod["containers"] if c is not trainer]
    dropped += [f"containers[{names.CONTAINER}].{n}" for n in trainer if n not in (*template.CONTAINER_FIELDS, "name")]
    kept = {"metadata": merged.get("metadata", {}), "spec": {_GRACE: pod[_GRACE]} if _GRACE in pod else {}}
    spec = {"image": LOCAL_IMAGE} | template.fill_short_fields(job["spec"])
    if not IMAGE_NAME.fullmatch(str(spec["image"])):  # A placeholder must not stop a run that needs no image.
        spec["image"] = LOCAL_IMAGE
    if "template" in spec:
        spec["template"] = kept
        if errors := check(job | {"spec": spec}):
            raise BadInput(f"spec.template is invalid: {errors[0].field.removeprefix('spec.')}: {errors[0].message}")
    return spec, [f"template.spec.{name}" for name in dropped]


def _expand_env_from(spec: Manifest, sources: Mapping[tuple[str, str], dict[str, bytes]]) -> Manifest:
    """Replace `envFrom` with a reference to each key. As in a pod, `env` takes precedence."""
    variables: dict[str, Manifest] = {}
    for entry in spec.get("envFrom") or ():
        for field, kind in _KEY_REFERENCES.items():
            if not (reference := raw.obj(entry, field.replace("Key", ""))):
                continue
            name = raw.text(reference, "name") or ""
            if (kind, name) not in sources and not reference.get("optional"):
                raise BadInput(
                    f"spec.envFrom needs {kind} {name}, which is not in the job's file",
                    hint=f"add the {kind} to the file, or mark it as optional and export its variables",
                )
            for key in sources.get((kind, name), ()):
                variables[f"{entry.get('prefix', '')}{key}"] = {field: {"name": name, "key": key}}
    own = spec.get("env") or []
    taken = {variable["name"] for variable in own} | RESERVED
    added = [{"name": name, "valueFrom": source} for name, source in variables.items() if name not in taken]
    return spec | {"env": [*added, *own]} if added else spec


def _list_source_files(
    source: Manifest, sources: Mapping[tuple[str, str], dict[str, bytes]], mount: Path
) -> dict[Path, bytes]:
    """Return the files of the ConfigMap or the Secret that `spec.source` names."""
    if "configMap" in source:
        kind = "ConfigMap"
        name = source["configMap"]["name"]
    elif "secretName" in source.get("git", {}):
        kind = "Secret"
        name = source["git"]["secretName"]
    else:
        return {}
    if not (data := sources.get((kind, name))):
        raise BadInput(
            f"spec.source needs {kind} {name}, which is empty or not in the job's file",
            hint=f"add the {kind} to the file as another YAML document",
        )
    return {mount / key: content for key, content in data.items()}


def _provide_artifact_secrets(
    spec: Manifest, sources: Mapping[tuple[str, str], dict[str, bytes]], mount: Path, notices: list[str]
) -> tuple[Manifest, dict[Path, bytes]]:
    """Return the files of the Secrets of the inputs and outputs, and the spec without those that the file lacks."""
    files: dict[Path, bytes] = {}

    def provide(artifact: Manifest) -> Manifest:
        name = artifact.get("secretRef", {}).get("name")
        if data := sources.get(("Secret", name)):
            files.update({mount / name / key: content for key, content in data.items()})
            return artifact
        if name:
            notices.append(f"Secret {name} is not in the job's file, so {artifact['name']} uses your own credentials")
        return {key: value for key, value in artifact.items() if key != "secretRef"}

    return spec | {key: list(map(provide, spec[key])) for key in ("inputs", "outputs") if spec.get(key)}, files


def _is_available(directory: str, output_dir: Path, exists: Callable[[Path], bool]) -> bool:
    """Return whether a directory exists or belongs to the run. The agent expands one that contains a variable."""
    return "$(" in directory or Path(directory).is_relative_to(output_dir) or exists(Path(directory))


def _describe_ignored(spec: Manifest, dropped: Sequence[str], objects: Sequence[Manifest]) -> Iterator[str]:
    fields = ["image"] if spec["image"] != LOCAL_IMAGE else []
    fields += [name for name in (*_IGNORED_FIELDS, *_REMOVED_FIELDS) if _is_set(spec.get(name))]
    fields += dropped
    ignored = [f"spec.{name}" for name in fields]
    ignored += [f"{o.get('kind')} {_get_name(o)}" for o in objects if o.get("kind") not in _KEY_REFERENCES.values()]
    if ignored:
        yield f"a local run uses this machine's Python and resources, and ignores {', '.join(ignored)}"
    if not spec.get("checkpoint"):
        yield "the job has no spec.checkpoint, so the output directory receives only its status"


def _is_set(value: object) -> bool:
    return value is not False and value not in (None, {}, [])


def _get_name(obj: Manifest) -> str:
    metadata = obj.get("metadata")
    return str(metadata.get("name", "")) if isinstance(metadata, Mapping) else ""


def _read_data(obj: Manifest) -> dict[str, bytes]:
    """Return the decoded keys of a ConfigMap or a Secret."""
    encoded, plain = ("data", "stringData") if obj["kind"] == "Secret" else ("binaryData", "data")
    try:
        data = {key: base64.b64decode(value) for key, value in (obj.get(encoded) or {}).items()}
        data |= {key: value.encode() for key, value in (obj.get(plain) or {}).items()}
    except (AttributeError, TypeError, binascii.Error) as error:
        raise BadInput(
            f"{obj['kind']} {_get_name(obj)} is invalid: {plain} must contain strings, and {encoded} base64 strings"
        ) from error
    if invalid := [key for key in data if not isinstance(key, str) or not _KEY.fullmatch(key)]:
        raise BadInput(
            f"{obj['kind']} {_get_name(obj)} has the invalid key {invalid[0]!r}",
            hint="use only letters, digits, '-', '_' and '.'",
        )
    return data


def _find_volume_data(
    volume: Mapping[str, Any], sources: Mapping[tuple[str, str], dict[str, bytes]]
) -> tuple[str, dict[str, bytes] | None]:
    """Return a description of a volume and its files, or None if the job's file does not contain them."""
    if "emptyDir" in volume:
        return f"volume {volume['name']}, which all local workers share,", {}
    for field, kind, key in (("configMap", "ConfigMap", "name"), ("secret", "Secret", "secretName")):
        if field in volume:
            name = str(volume[field].get(key))
            return f"{kind} {name}", _select_items(volume[field], sources.get((kind, name)))
    claim = volume.get("persistentVolumeClaim")
    return f"claim {claim.get('claimName')}" if claim else f"volume {volume['name']}", None


def _select_items(source: Mapping[str, Any], data: dict[str, bytes] | None) -> dict[str, bytes] | None:
    """Return the files of a ConfigMap or Secret volume by path, according to its `items`."""
    items = {str(item.get("path")): str(item.get("key")) for item in raw.objects(source, "items")}
    if data is None or not items:
        return data
    if invalid := [path for path in items if not all(map(_KEY.fullmatch, path.split("/")))]:
        raise BadInput(f"a volume has an item with the path {invalid[0]!r}", hint="use a relative path without '..'")
    return {path: data[key] for path, key in items.items() if key in data}


def _resolve_references(
    spec: Manifest, sources: Mapping[tuple[str, str], dict[str, bytes]], environment: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield the variables that refer to a key, with values from the job's file or else the user's environment."""
    for variable in spec.get("env") or ():
        name = variable["name"]
        source = variable.get("valueFrom") or {}
        for field in source.keys() & _KEY_REFERENCES:
            kind = _KEY_REFERENCES[field]
            reference = source[field]
            value = sources.get((kind, reference["name"]), {}).get(reference["key"])
            if value is not None:
                yield name, value.decode(errors="surrogateescape")
            elif name in environment:
                yield name, environment[name]
            elif not reference.get("optional"):
                raise BadInput(
                    f"spec.env takes {name} from the key {reference['key']} of {kind} {reference['name']}, which "
                    "is not in the job's file",
                    hint=f"export {name} before the run",
                )
