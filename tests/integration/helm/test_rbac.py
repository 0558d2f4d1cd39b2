"""The exact RBAC permissions of the operator and of the user roles."""

from __future__ import annotations

from typing import Any

from disttrain.sdk import permissions
from support.helm import Objects, Render, get_one, of_kind

Grants = set[tuple[str, str, str]]

OPERATOR: Grants = {
    *(("disttrain.dev", "disttrainjobs", verb) for verb in ("get", "list", "watch", "delete")),
    ("disttrain.dev", "disttrainjobs/status", "update"),
    ("disttrain.dev", "trainruntimes", "get"),
    ("disttrain.dev", "disttrainjobs/finalizers", "update"),
    *(("", "pods", verb) for verb in ("get", "list", "watch", "create", "update", "delete")),
    ("", "persistentvolumeclaims", "update"),
    ("", "persistentvolumeclaims", "delete"),
    *(("", resource, verb) for resource in ("services", "persistentvolumeclaims") for verb in ("get", "create")),
    *(("networking.k8s.io", "networkpolicies", verb) for verb in ("get", "create", "update", "delete")),
    *(("policy", "poddisruptionbudgets", verb) for verb in ("get", "create", "update", "delete")),
    *(("scheduling.k8s.io", "podgroups", verb) for verb in ("get", "create", "update", "delete")),
    *(("kueue.x-k8s.io", "workloads", verb) for verb in ("get", "watch", "create", "update", "delete")),
    ("kueue.x-k8s.io", "workloads/status", "update"),
    ("kueue.x-k8s.io", "localqueues", "get"),
    ("disttrain.dev", "disttrainjobs", "update"),
    ("", "events", "create"),
    ("events.k8s.io", "events", "list"),
}
TOKENS: Grants = {("authentication.k8s.io", "tokenreviews", "create")}
QUEUEING: Grants = {
    *(("kueue.x-k8s.io", resource, "get") for resource in ("resourceflavors", "workloadpriorityclasses")),
    *(("scheduling.k8s.io", "priorityclasses", verb) for verb in ("get", "list")),
}
RUNTIMES: Grants = {("disttrain.dev", "clustertrainruntimes", "get")}
NODES: Grants = {("", "nodes", "watch")}
LEASE: Grants = {("coordination.k8s.io", "leases", verb) for verb in ("create", "get", "update")}
NODE_RECORDS: Grants = {("", "configmaps", verb) for verb in ("get", "update")}


def grants(role: dict[str, Any]) -> Grants:
    return {
        (group, resource, verb)
        for rule in role["rules"]
        for group in rule["apiGroups"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
    }


def collect_bound_grants(objects: Objects) -> dict[tuple[str, str], Grants]:
    """Return the operator's permissions by (binding kind, namespace)."""
    roles = {
        (r["kind"], r["metadata"].get("namespace", ""), r["metadata"]["name"]): grants(r)
        for r in of_kind(objects, "Role", "ClusterRole")
    }
    result: dict[tuple[str, str], Grants] = {}
    for binding in of_kind(objects, "RoleBinding", "ClusterRoleBinding"):
        if binding["metadata"]["name"] in ("disttrain-client", "disttrain-heartbeat", "disttrain-runtime-viewer"):
            continue
        assert binding["subjects"] == [{"kind": "ServiceAccount", "name": "disttrain", "namespace": "disttrain-system"}]
        namespace = binding["metadata"].get("namespace", "")
        ref = binding["roleRef"]
        role_grants = roles[ref["kind"], namespace if ref["kind"] == "Role" else "", ref["name"]]
        result.setdefault((binding["kind"], namespace), set()).update(role_grants)
    return result


def test_cluster_wide_permissions(render: Render) -> None:
    assert collect_bound_grants(render()) == {
        ("ClusterRoleBinding", ""): OPERATOR | TOKENS | RUNTIMES | QUEUEING | NODES,
        ("RoleBinding", "disttrain-system"): LEASE | NODE_RECORDS,
    }


def test_namespaced_permissions(render: Render) -> None:
    assert collect_bound_grants(render(watchNamespaces=["team-a", "team-b"])) == {
        ("ClusterRoleBinding", ""): TOKENS | RUNTIMES | QUEUEING | NODES,
        ("RoleBinding", "disttrain-system"): LEASE | NODE_RECORDS,
        ("RoleBinding", "team-a"): OPERATOR,
        ("RoleBinding", "team-b"): OPERATOR,
    }


def test_operator_namespace_can_be_watched(render: Render) -> None:
    assert collect_bound_grants(render(watchNamespaces=["disttrain-system"])) == {
        ("ClusterRoleBinding", ""): TOKENS | RUNTIMES | QUEUEING | NODES,
        ("RoleBinding", "disttrain-system"): LEASE | NODE_RECORDS | OPERATOR,
    }


def test_claim_can_lose_its_deletion_label_without_expansion(render: Render) -> None:
    granted = collect_bound_grants(render(claimExpansionLimit=""))["ClusterRoleBinding", ""]
    assert ("", "persistentvolumeclaims", "update") in granted


def test_node_access_can_be_turned_off(render: Render) -> None:
    objects = render(**{"unhealthyNodes.conditions": [], "unhealthyNodes.taints": []})
    assert not NODES & collect_bound_grants(objects)["ClusterRoleBinding", ""]


def test_lease_access_is_limited_by_name(render: Render) -> None:
    objects = render(**{"leaderElection.leaseName": "custom"})
    create, change, records = get_one(objects, "Role", "-lease")["rules"]
    assert create["verbs"] == ["create"]
    assert change["resourceNames"] == ["custom"]
    assert records["resourceNames"] == ["custom-nodes"] and "data" not in get_one(objects, "ConfigMap", "custom-nodes")
    env = get_one(objects, "Deployment")["spec"]["template"]["spec"]["containers"][0]["env"]
    assert {"name": "DISTTRAIN_LEASE_NAME", "value": "custom"} in env


def test_no_role_has_secrets_or_wildcards(render: Render) -> None:
    everything = set().union(*(grants(role) for role in of_kind(render(), "Role", "ClusterRole")))
    forbidden = ("secrets", "pods/attach", "namespaces", "serviceaccounts/token")
    assert not [g for g in everything if "*" in g or g[1] in forbidden]
    assert not {g[2] for g in everything} & {"escalate", "bind", "impersonate"}


def test_user_roles_grant_exactly_what_commands_need(render: Render) -> None:
    viewer, editor, cluster_viewer = (
        grants(get_one(render(), "ClusterRole", name))
        for name in (permissions.VIEWER, permissions.EDITOR, permissions.CLUSTER_VIEWER)
    )
    assert cluster_viewer == {(p.group, p.resource, p.verb) for p in permissions.CLUSTER_PERMISSIONS}
    status = {("disttrain.dev", "disttrainjobs/status", "get")}
    for_kubectl = {("disttrain.dev", "disttrainjobs", verb) for verb in ("update", "deletecollection")}
    for_kubectl |= {("disttrain.dev", "disttrainjobs/scale", verb) for verb in ("get", "update", "patch")}
    needed = {(p.group, p.resource, p.verb) for required in permissions.REQUIRED.values() for p in required}
    queues = {("kueue.x-k8s.io", "localqueues", "list")}
    assert editor == needed | viewer | status | queues | for_kubectl
    assert viewer == {(p.group, p.resource, p.verb) for p in permissions.VIEWER_PERMISSIONS} | status
    assert {verb for _, _, verb in viewer} == {"get", "list", "watch"}
    assert {("", "pods/exec", "get"), ("", "pods/exec", "create"), ("", "pods", "delete")} <= editor, "cp needs them"
    assert "pods/exec" not in {resource for _, resource, _ in viewer}, "even `get` would allow it"


def test_users_can_read_only_the_client_config(render: Render) -> None:
    objects = render(**{"runtimeImage.repository": "mirror.example/operator", "image.tag": "7"})
    config, role, binding = (
        get_one(objects, kind, "disttrain-client") for kind in ("ConfigMap", "Role", "RoleBinding")
    )
    assert {obj["metadata"]["namespace"] for obj in (config, role, binding)} == {"kube-public"}
    assert config["data"]["image"] == "mirror.example/operator:7"
    assert grants(role) == {("", "configmaps", "get")} and role["rules"][0]["resourceNames"] == ["disttrain-client"]
    assert [subject["name"] for subject in binding["subjects"]] == ["system:authenticated"]
    namespaced = of_kind(render(watchNamespaces=["team-a", "team-b"]), "ConfigMap")
    namespaced = [config for config in namespaced if config["metadata"]["name"] == "disttrain-client"]
    assert [config["metadata"]["namespace"] for config in namespaced] == ["team-a", "team-b"]


def test_client_groups_replace_all_users(render: Render) -> None:
    bindings = of_kind(render(**{"rbac.clientGroups": ["team"]}), "RoleBinding", "ClusterRoleBinding")
    groups = [subject["name"] for binding in bindings for subject in binding["subjects"] if subject["kind"] == "Group"]
    assert groups == ["team"] * 3


def test_only_administrators_write_runtimes(render: Render) -> None:
    roles = of_kind(render(), "Role", "ClusterRole")
    (writer,) = [r for r in roles if any("runtimes" in g[1] and g[2] not in ("get", "list") for g in grants(r))]
    assert [label.rsplit("-", 1)[1] for label in writer["metadata"]["labels"] if "aggregate-to" in label] == ["admin"]


def test_default_image_of_runs(render: Render) -> None:
    def get_default(**values: str) -> str:
        return get_one(render(**values), "ConfigMap", "disttrain-client")["data"]["defaultImage"]

    assert get_default(**{"image.repository": "a.example/our-operator", "image.tag": "7"}) == "a.example/our-trainer:7"
    assert get_default(**{"image.repository": "a.example/other"}) == ""
    assert get_default(defaultImage="none") == ""
    assert get_default(defaultImage="a.example/mine:1") == "a.example/mine:1"


def test_user_roles_are_aggregated(render: Render) -> None:
    roles = {name: get_one(render(), "ClusterRole", f"disttrain-{name}") for name in ("viewer", "editor")}
    aggregated_to = {
        name: {label.rsplit("-", 1)[1] for label in role["metadata"]["labels"] if "aggregate-to" in label}
        for name, role in roles.items()
    }
    assert aggregated_to == {"viewer": {"view"}, "editor": {"edit", "admin"}}
    assert not [
        label
        for r in of_kind(render(**{"rbac.personas.aggregate": False}), "ClusterRole")
        for label in r["metadata"]["labels"]
        if "aggregate" in label
    ]


def test_helm_test_account_has_no_permissions(render: Render) -> None:
    objects = render()
    account = get_one(objects, "Pod")["spec"]["serviceAccountName"]
    assert account == get_one(objects, "ServiceAccount", "-test")["metadata"]["name"]
    bindings = of_kind(objects, "RoleBinding", "ClusterRoleBinding")
    assert account not in {subject["name"] for binding in bindings for subject in binding["subjects"]}
    external = render(**{"serviceAccount": {"create": False, "name": "external", "annotations": {}}})
    assert get_one(external, "Pod")["spec"]["serviceAccountName"] == "default"
    assert get_one(external, "Deployment")["spec"]["template"]["spec"]["serviceAccountName"] == "external"
    assert of_kind(external, "ServiceAccount") == []


def test_rbac_can_be_disabled(render: Render) -> None:
    assert not of_kind(render(**{"rbac.create": False}), "Role", "ClusterRole", "RoleBinding", "ClusterRoleBinding")
