"""`AccessPod` starts the short-lived pod, waits for it, runs the server in it and deletes it."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from disttrain.sdk import errors, paths, pending
from disttrain.sdk.helper_pods import create_helper_pod
from disttrain.sdk.installation import CONFIG_MAP, PUBLIC_NAMESPACE, Installation, find_installation
from disttrain.sdk.job import Event, Worker
from disttrain.sdk.transport import Request, Transport
from disttrain.sdk.volume import manifest
from disttrain.sdk.volume.manifest import AccessRequest
from disttrain.sdk.volume.protocol import IDLE_SECONDS, Session, build_command
from disttrain_contract import labels, names
from disttrain_contract.paths import BUNDLE_PYTHON, CHECKPOINT_MOUNT
from disttrain_operator.core.scheduling import ONE_NODE_FIXES, is_volume_wait
from disttrain_operator.manifests.meta import parse_time
from disttrain_operator.manifests.pod import RuntimeImage

Raw = Mapping[str, Any]

IMAGE_VARIABLE = "DISTTRAIN_VOLUME_IMAGE"
"""Overrides the image of a claim's pod. Any image with `python3` of version 3.10 or later works."""
START_SECONDS = 600.0
"""How long the pod may take to start. An autoscaler may have to add a node."""
BINDING_SECONDS = 0.4
QUIET_SECONDS = 4.0
"""A start that takes longer is explained to the user."""
EAGER_SECONDS = 8.0
"""For this long, exec is tried before the pod's status says Running, which it does up to a second late."""
_FATAL_REASONS = frozenset(
    {"ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName", "CreateContainerConfigError", "CreateContainerError"}
)


class AccessPod:
    """The pod through which one `Volume` reaches its claim or bucket.

    If a worker has the claim mounted and no other pod can start, because of the access mode, a quota or a full node,
    the server runs in that worker instead.
    """

    def __init__(
        self,
        transport: Transport,
        namespace: str,
        request: AccessRequest,
        on_status: Callable[[str], None],
        start_seconds: float = START_SECONDS,
    ) -> None:
        self.request = request
        self._transport = transport
        self._namespace = namespace
        self._on_status = on_status
        self._start_seconds = start_seconds
        self._pod: Raw | None = None
        self._worker: str | None = None
        self._has_devices = False
        self._image_hint = "" if request.url else f", or set {IMAGE_VARIABLE} to an image with python3"

    def start(self) -> None:
        """Create the pod, without waiting for it."""
        pods = self._get("pods")["items"]
        release = find_installation(self._transport, self._namespace)
        image = self._find_image(release, pods)
        assigned_user_ids = release is not None and release.assigned_user_ids
        for pod in pods:
            if is_abandoned(pod, time.time_ns() / 1e9 - START_SECONDS - IDLE_SECONDS):
                self._delete(pod)
        if self.request.url:
            self._worker = find_usable_worker(self.request, pods)
            body = manifest.build_bucket_pod(self.request, image, assigned_user_ids=assigned_user_ids)
        else:
            claim = self._get_claim_once_bound()
            holders = manifest.find_holders(self.request.claim, pods)
            self._worker = find_usable_worker(self.request, holders)
            if self._worker is not None and "ReadWriteOncePod" in manifest.get_access_modes(claim):
                return
            body = manifest.build_access_pod(self.request, claim, holders, image, assigned_user_ids=assigned_user_ids)
            self._has_devices = bool(manifest.count_devices_for_binding(self.request, claim))
        # The name is chosen here, so that `close` can delete the pod even if the response never arrives.
        body["metadata"]["name"] = body["metadata"].pop("generateName") + os.urandom(4).hex()
        self._pod = body
        try:
            create_helper_pod(self._transport, self._namespace, body, self.request.spec)
        except errors.Refused as refusal:
            self._pod = None
            if isinstance(refusal, errors.NotAllowed) and refusal.permission is not None:
                raise
            if self._worker is None:
                raise self._explain_refusal(refusal) from refusal

    def connect(self) -> Session:
        """Wait for the pod, starting one if there is none, and run the server in it.

        Raises:
            VolumeError: The pod cannot start.
            TimedOut: It has not started in time.
            Unreachable: It was lost. Another one may succeed.
        """
        if self._pod is None:
            self.start()
        began = time.monotonic()
        reported = ""
        while (created := self._pod) is not None:
            pod = self._get_pod(created["metadata"]["name"])
            waited = time.monotonic() - began
            if (session := self._try_session(pod, is_early=waited < EAGER_SECONDS)) is not None:
                return session
            is_unschedulable = bool(_describe_scheduling(pod))
            if is_unschedulable and self._worker is not None:
                self.close()
            elif is_unschedulable and self._has_devices and self._is_claim_bound():
                self.close()  # The claim was bound without the pod, which therefore needs no devices.
                self.start()
            elif waited > self._start_seconds:
                message = f"the pod for {self.request.description} has not started after {waited:.0f} s: {reported}"
                raise errors.TimedOut(message, hint=f"disttrain doctor -n {self._namespace} checks the storage")
            else:
                if waited > QUIET_SECONDS and (reason := self._describe_wait(pod)) != reported:
                    reported = reason
                    verb = "reaches" if self.request.url else "mounts"
                    self._on_status(f"waiting for a pod that {verb} {self.request.description}: {reason}")
                time.sleep(0.1 if waited < QUIET_SECONDS else 0.5)
        return self._connect_to_worker()

    def close(self) -> None:
        """Delete the pod, without waiting. If that fails, the pod ends by itself and a later client deletes it."""
        pod = self._pod
        self._pod = None
        if pod is not None:
            self._delete(pod)

    def _try_session(self, pod: Raw, *, is_early: bool) -> Session | None:
        name = pod["metadata"]["name"]
        is_running = (pod.get("status") or {}).get("phase") == "Running"
        if not (is_running or (is_early and pod["spec"].get("nodeName"))):
            return None
        url = self.request.url
        python = manifest.IMAGE_PYTHON if url else "python3"
        command = build_command(python, manifest.DEADLINE_FILE, url=url, library=manifest.IMAGE_LIBRARY)
        try:
            pipe = self._transport.open_pipe(paths.execute(self._namespace, name), command, manifest.CONTAINER)
            return Session(pipe, IDLE_SECONDS if is_running else 2.0, is_bucket=bool(url))
        except errors.NotAllowed:
            raise
        except (errors.Refused, errors.Unreachable) as error:
            if is_running:
                raise errors.Unreachable(f"pod {name} cannot be reached: {error}") from error
            return None

    def _connect_to_worker(self) -> Session:
        if self._worker is None:
            raise errors.Unreachable("the pod was deleted by another thread")
        path = paths.execute(self._namespace, self._worker)
        command = build_command(str(BUNDLE_PYTHON), url=self.request.url, library=str(BUNDLE_PYTHON.parents[1] / "lib"))
        try:
            return Session(self._transport.open_pipe(path, command, names.CONTAINER), is_bucket=bool(self.request.url))
        except errors.NotAllowed:
            raise
        except errors.Refused as error:
            raise errors.Unreachable(f"pod {self._worker} cannot be reached: {error}") from error

    def _get_pod(self, name: str) -> Raw:
        """Return the pod, or raise an error if it will never run."""
        try:
            pod = self._get("pods", name)
        except errors.NotFound as error:
            raise errors.Unreachable(f"pod {name} was deleted") from error
        status = pod.get("status") or {}
        waiting, ended = (_get_container_state(pod).get(key) or {} for key in ("waiting", "terminated"))
        if self.request.url and waiting.get("reason") == "CreateContainerConfigError":
            raise errors.VolumeError(
                f"the pod for {self.request.url} cannot start: {_describe_state(waiting)}",
                hint=f"the job's Secrets and ConfigMaps must exist in namespace {self._namespace}",
            )
        if waiting.get("reason") in _FATAL_REASONS or ended.get("reason") == "StartError":
            raise errors.VolumeError(
                f"the pod for {self.request.description} cannot start with image "
                f"{pod['spec']['containers'][0]['image']}: {_describe_state(waiting or ended)}",
                hint=f"the chart's runtimeImage must be available in namespace {self._namespace}{self._image_hint}",
            )
        if status.get("phase") in ("Succeeded", "Failed"):
            raise errors.Unreachable(f"pod {name} has ended: {_describe_state(ended or status)}")
        return pod

    def _describe_wait(self, pod: Raw) -> str:
        """Return why the pod has not started. A warning about its claim or mount says more than its status."""
        with suppress(errors.Refused):
            for name in filter(None, (self.request.claim, pod["metadata"]["name"])):
                query = {"fieldSelector": f"involvedObject.name={name},type=Warning"}
                events = [Event(raw) for raw in self._get("events", query=query)["items"]]
                if name == self.request.claim and events and self._is_claim_bound():
                    continue
                if events := [event for event in events if event.reason != "FailedScheduling"]:
                    latest = max(events, key=lambda event: str(event.time))
                    return f"{latest.reason}: {latest.message}"
        if scheduling := _describe_scheduling(pod):
            why = " It asks for the job's GPUs, so that the volume is created on a node that has them."
            advice = self._explain_scheduling(scheduling)
            return scheduling + (why if self._has_devices else "") + (f" What to do: {advice}" if advice else "")
        return _describe_state(_get_container_state(pod).get("waiting") or {}) or "Pending"

    def _explain_scheduling(self, message: str) -> str:
        """Return advice if the job's own GPUs, selector or tolerations keep the pod from being scheduled."""
        if self.request.url or not self.request.writable or is_volume_wait(message):
            return ""
        workers = manifest.count_required_workers(self.request.spec)
        if self._has_devices and workers > 1 and "Insufficient" in message:
            return f"wait for a node with free devices for {workers} workers, {ONE_NODE_FIXES}"
        spec = {**self.request.spec, "resources": self.request.spec.get("resources") if self._has_devices else {}}
        return "; ".join(pending.explain_pending("Unschedulable", message, spec))

    def _explain_refusal(self, refusal: errors.Refused) -> errors.DisttrainError:
        reason = "; ".join(f"{error.field} {error.message}".strip() for error in refusal.fields) or str(refusal)
        return errors.VolumeError(
            f"the pod for {self.request.description} cannot be created: {reason}",
            hint=pending.add_namespace(pending.explain_refusal(reason), self._namespace),
        )

    def _find_image(self, found: Installation | None, pods: Sequence[Raw]) -> RuntimeImage:
        """Return the image that workers copy the runtime from, which every namespace with jobs can therefore pull."""
        if not self.request.url and (name := os.environ.get(IMAGE_VARIABLE)):
            return RuntimeImage(name=name)
        if found is not None:
            return RuntimeImage(name=found.image, pull_policy=found.pull_policy, pull_secrets=found.pull_secrets)
        for pod in pods:
            for container in pod["spec"].get("initContainers") or ():
                if container["name"] == names.INIT_CONTAINER:
                    secrets = tuple(secret["name"] for secret in pod["spec"].get("imagePullSecrets") or ())
                    return RuntimeImage(name=container["image"], pull_secrets=secrets)
        raise errors.VolumeError(
            f"the operator's image is unknown, because ConfigMap {CONFIG_MAP} in namespace {PUBLIC_NAMESPACE} is "
            "missing or you may not get it",
            hint=f"install or upgrade the operator's chart{self._image_hint}",
        )

    def _get_claim_once_bound(self) -> Raw:
        """Return the claim, after a short wait for its volume. The scheduler retries a pod only after a second."""
        end = time.monotonic() + BINDING_SECONDS
        while True:
            claim = self._get("persistentvolumeclaims", self.request.claim)
            if "deletionTimestamp" in claim["metadata"]:
                raise errors.VolumeError(f"claim {self.request.claim} is being deleted, so no pod can mount it")
            if manifest.is_bound(claim) or time.monotonic() > end:
                return claim
            time.sleep(0.04)

    def _is_claim_bound(self) -> bool:
        return manifest.is_bound(self._get("persistentvolumeclaims", self.request.claim))

    def _get(self, kind: str, name: str = "", query: Mapping[str, str] | None = None) -> Raw:
        request = Request(method="GET", path=paths.core(self._namespace, kind, name), query=query or {})
        return dict(self._transport.send(request).body)

    def _delete(self, pod: Raw) -> None:
        name = pod["metadata"]["name"]
        try:
            path = paths.core(self._namespace, "pods", name)
            self._transport.send(Request(method="DELETE", path=path, body={"gracePeriodSeconds": 0}))
        except errors.NotFound:
            pass
        except errors.DisttrainError as error:
            self._on_status(f"pod {name} could not be deleted: {error}")


def is_abandoned(pod: Raw, created_before: float) -> bool:
    """Return whether a pod was left by a client that was killed. `created_before` is in seconds since the epoch."""
    if (pod["metadata"].get("labels") or {}).get(labels.COMPONENT) != manifest.COMPONENT:
        return False
    phase = (pod.get("status") or {}).get("phase")
    created = parse_time(pod["metadata"].get("creationTimestamp"))
    is_old = created is not None and created.timestamp() < created_before
    return phase in ("Succeeded", "Failed") or (phase != "Running" and is_old)


def find_usable_worker(request: AccessRequest, holders: Sequence[Raw]) -> str | None:
    """Return a running worker that has the files mounted where the server expects them. Only readers use one."""
    usable = {(request.claim, str(CHECKPOINT_MOUNT / folder), folder) for folder in ("", request.folder)}
    if not request.writable:
        for pod in holders:
            if "running" not in (Worker(pod).container.get("state") or {}) or "deletionTimestamp" in pod["metadata"]:
                continue
            if request.url:  # Each of the job's workers has its credentials.
                if (pod["metadata"].get("labels") or {}).get(labels.JOB) == request.folder:
                    return str(pod["metadata"]["name"])
                continue
            claims = {
                v["name"]: (v.get("persistentVolumeClaim") or {}).get("claimName") for v in pod["spec"]["volumes"]
            }
            if any(
                (claims.get(mount["name"]), mount["mountPath"], mount.get("subPath", "")) in usable
                for container in pod["spec"]["containers"]
                if container["name"] == names.CONTAINER
                for mount in container.get("volumeMounts") or ()
            ):
                return str(pod["metadata"]["name"])
    return None


def _get_container_state(pod: Raw) -> Raw:
    statuses = (pod.get("status") or {}).get("containerStatuses") or ()
    return next((status.get("state") or {} for status in statuses if status["name"] == manifest.CONTAINER), {})


def _describe_state(state: Raw) -> str:
    return ": ".join(str(state[key]).strip() for key in ("reason", "message") if state.get(key))


def _describe_scheduling(pod: Raw) -> str:
    """Return why the pod cannot be scheduled, or an empty string."""
    conditions = (pod.get("status") or {}).get("conditions") or ()
    return next((_describe_state(c) for c in conditions if (c["type"], c["status"]) == ("PodScheduled", "False")), "")
