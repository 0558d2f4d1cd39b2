"""Enforces NetworkPolicies on the local cluster, as a process next to the control plane.

The ptp network plugin ignores policies, and kube-network-policies needs a kernel option that not every machine has.
This process watches pods, namespaces and policies, and loads the rules from `policies` into each node's namespace.
"""

from __future__ import annotations

import http.client
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from dev.cluster import addresses, network
from dev.cluster.api import Api, ApiError, Object
from dev.cluster.command import ClusterError, run
from dev.cluster.paths import current_paths
from dev.cluster.policies import parse_endpoint, render_rules

WATCH_SECONDS = 300
PAUSE_SECONDS = 1.0


class Mirror:
    """The parsed objects of one collection by UID, without those for which `parse` returns None."""

    def __init__(self, api: Api, path: str, parse: Callable[[Object], Any], changed: threading.Event) -> None:
        self._api = api
        self._path = path
        self._parse = parse
        self._changed = changed
        self._items: dict[str, Any] = {}
        self.synced = threading.Event()

    def list_items(self) -> list[Any]:
        """Return the current objects. Any thread may call this."""
        return list(self._items.copy().values())

    def run(self) -> None:
        """List and watch forever, and set `changed` after each change."""
        while True:
            try:
                self._list_and_watch()
            except (ApiError, OSError, ValueError, http.client.HTTPException) as error:
                _log(f"watch of {self._path}: {error}")
                time.sleep(PAUSE_SECONDS)

    def _list_and_watch(self) -> None:
        listing = self._api.get(self._path)
        parsed = ((obj["metadata"]["uid"], self._parse(obj)) for obj in listing["items"])
        self._items = {uid: item for uid, item in parsed if item is not None}
        self.synced.set()
        self._changed.set()
        version = listing["metadata"]["resourceVersion"]
        for event in self._api.watch(f"{self._path}?resourceVersion={version}", WATCH_SECONDS):
            if event["type"] == "ERROR":
                raise ValueError(event["object"].get("message"))
            uid = event["object"]["metadata"]["uid"]
            item = None if event["type"] == "DELETED" else self._parse(event["object"])
            if item == self._items.get(uid):
                continue
            if item is None:
                del self._items[uid]
            else:
                self._items[uid] = item
            self._changed.set()


def main() -> None:
    """Run until killed."""
    api = Api(current_paths().pki)
    changed = threading.Event()
    pods = Mirror(api, "/api/v1/pods", parse_endpoint, changed)
    namespaces = Mirror(api, "/api/v1/namespaces", lambda obj: obj["metadata"], changed)
    policies = Mirror(api, "/apis/networking.k8s.io/v1/networkpolicies", _strip_policy, changed)
    for mirror in (pods, namespaces, policies):
        threading.Thread(target=mirror.run, daemon=True).start()
        mirror.synced.wait()
    loaded: dict[str, str] = {}
    while True:
        changed.clear()
        labels = {metadata["name"]: metadata.get("labels", {}) for metadata in namespaces.list_items()}
        previous = loaded
        loaded = {}
        has_failed = False
        for namespace in set(network.list_namespaces()) - {addresses.CONTROL_PLANE_NAMESPACE}:
            node = namespace.removeprefix(f"{addresses.CONTROL_PLANE_NAMESPACE}-")
            rules = render_rules(node, policies.list_items(), pods.list_items(), labels)
            try:
                if rules != previous.get(node):
                    load_rules(namespace, rules)
                loaded[node] = rules
            except ClusterError as error:
                _log(f"{node}: {error}")
                has_failed = True
        changed.wait(timeout=PAUSE_SECONDS if has_failed else None)


def load_rules(namespace: str, rules: str) -> None:
    """Replace the policy rules of a network namespace."""
    run([*network.inside(namespace), "iptables-restore", "--noflush", "--wait"], stdin=rules)


def _strip_policy(policy: Object) -> Object:
    return {"metadata": {"namespace": policy["metadata"]["namespace"]}, "spec": policy["spec"]}


def _log(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
