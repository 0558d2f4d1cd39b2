"""Checks a pod against the settings that an administrator allows beyond the `restricted` Pod Security Standard.

Pod Security admission judges the pod too, but it allows everything in a namespace without a label. The chart's
ValidatingAdmissionPolicy enforces the same value, `podPermissions`, in case the operator is compromised.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any, override

from disttrain_operator.manifests import raw
from disttrain_operator.manifests.errors import NotPermitted
from disttrain_operator.manifests.template import list_containers

Raw = Mapping[str, Any]

OTHER_NAMESPACES = "*"
_APPARMOR_PREFIX = "container.apparmor.security.beta.kubernetes.io/"
_SAFE_SELINUX_TYPES = (None, "", "container_t", "container_init_t", "container_kvm_t", "container_engine_t")
_SAFE_SYSCTLS = (
    "kernel.shm_rmid_forced", "net.ipv4.ip_local_port_range", "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start", "net.ipv4.ping_group_range", "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_keepalive_time", "net.ipv4.tcp_keepalive_intvl", "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_fin_timeout", "net.ipv4.tcp_rmem", "net.ipv4.tcp_wmem",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Privilege:
    """Something that a pod uses, and the key of `podPermissions` that allows it."""

    key: str
    detail: str = ""
    """The path or the capability, or the setting that needs the key."""

    @override
    def __str__(self) -> str:
        return f"{self.key} ({self.detail})" if self.detail else self.key


def list_privileges(pod: Raw) -> list[Privilege]:
    """Return the permissions that a pod or a pod template needs."""
    return list(dict.fromkeys(_find_privileges(pod)))


def check_permissions(pod: Raw, permissions: Mapping[str, Raw]) -> None:
    """Check a pod against the chart value `podPermissions`.

    Raises:
        NotPermitted: The pod needs a permission that its namespace does not have.
    """
    namespace = pod["metadata"]["namespace"]
    allowed = permissions.get(namespace, permissions.get(OTHER_NAMESPACES, {}))
    if missing := [str(p) for p in list_privileges(pod) if not _is_allowed(p, allowed)]:
        raise NotPermitted(
            "spec.template",
            f"the pod needs {', '.join(missing[:10])}, which an administrator has not allowed in namespace "
            f"{namespace}. Remove the settings, or ask for them to be added to the chart value podPermissions",
        )


def _is_allowed(privilege: Privilege, allowed: Raw) -> bool:
    if allowed.get("privileged") is True:  # A privileged container can obtain everything else anyway.
        return True
    if privilege.key == "capabilities":
        return any(name in ("*", privilege.detail) for name in raw.items(allowed, "capabilities"))
    if privilege.key == "hostPaths":
        path = PurePosixPath(privilege.detail)
        return ".." not in path.parts and any(map(path.is_relative_to, raw.items(allowed, "hostPaths")))
    return allowed.get(privilege.key) is True


def _find_privileges(pod: Raw) -> Iterator[Privilege]:
    spec = raw.obj(pod, "spec")
    yield from (Privilege(name) for name in ("hostNetwork", "hostIPC") if spec.get(name))
    if spec.get("hostPID"):
        yield Privilege("privileged", "hostPID")
    for volume in raw.objects(spec, "volumes"):
        if "hostPath" in volume:
            yield Privilege("hostPaths", raw.text(raw.obj(volume, "hostPath"), "path") or "")
    for name, profile in raw.strings(raw.obj(pod, "metadata"), "annotations").items():
        if name.startswith(_APPARMOR_PREFIX) and not profile.startswith(("runtime/default", "localhost/")):
            yield Privilege("privileged", "AppArmor annotation")
    yield from _find_security_privileges(raw.obj(spec, "securityContext"))
    for container in list_containers(spec):
        if not spec.get("hostNetwork") and any(port.get("hostPort") for port in raw.objects(container, "ports")):
            yield Privilege("hostNetwork", "hostPort")
        yield from _find_security_privileges(raw.obj(container, "securityContext"))


def _find_security_privileges(context: Raw) -> Iterator[Privilege]:
    if context.get("privileged"):
        yield Privilege("privileged")
    if context.get("runAsUser") == 0 or context.get("runAsNonRoot") is False:
        yield Privilege("root")
    elif context.get("allowPrivilegeEscalation"):
        yield Privilege("root", "allowPrivilegeEscalation")
    added = raw.items(raw.obj(context, "capabilities"), "add")
    yield from (Privilege("capabilities", str(name)) for name in added if name != "NET_BIND_SERVICE")
    selinux = raw.obj(context, "seLinuxOptions")
    is_unconfined = {
        "seccompProfile": raw.obj(context, "seccompProfile").get("type") == "Unconfined",
        "appArmorProfile": raw.obj(context, "appArmorProfile").get("type") == "Unconfined",
        "procMount": context.get("procMount") == "Unmasked",
        "seLinuxOptions": selinux.get("type") not in _SAFE_SELINUX_TYPES or selinux.get("user") or selinux.get("role"),
        "sysctls": any(sysctl.get("name") not in _SAFE_SYSCTLS for sysctl in raw.objects(context, "sysctls")),
        "hostProcess": raw.obj(context, "windowsOptions").get("hostProcess"),
    }
    yield from (Privilege("privileged", name) for name, is_set in is_unconfined.items() if is_set)
