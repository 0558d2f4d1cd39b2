"""The command behind `make deploy` pushes to a real registry, from which the nodes pull the operator."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from dev.access import REPOSITORY, environment
from dev.cluster import local, network
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.command import ClusterError, run
from dev.cluster.node import ctr
from dev.cluster.paths import current_paths
from dev.ports import allocate_port
from support.harness.cluster import Cluster
from support.helm import Helm

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive, pytest.mark.release]


@pytest.fixture
def registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Serve one directory on the loopback interfaces of this machine and of each node, and return the address."""
    if not (nodes := local.node_names(current_paths())):
        pytest.skip("only the nodes of the local cluster can reach a registry on loopback")
    # Installing the package would start a service that listens on all interfaces.
    run(["apt-get", "download", "docker-registry"], cwd=tmp_path)
    run(["dpkg", "--extract", str(next(tmp_path.glob("*.deb"))), str(tmp_path / "package")])
    address = f"127.0.0.1:{allocate_port()}"
    storage = {"filesystem": {"rootdirectory": str(tmp_path / "images")}}
    config = tmp_path / "registry.json"
    config.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": address}}))
    (tmp_path / "registries.conf").write_text(f'[[registry]]\nlocation = "{address}"\ninsecure = true\n')
    monkeypatch.setenv("CONTAINERS_REGISTRIES_CONF", str(tmp_path / "registries.conf"))
    command = [tmp_path / "package/usr/bin/docker-registry", "serve", config]
    with ExitStack() as stack:
        log = stack.enter_context((tmp_path / "registry.log").open("w"))
        for prefix in ([], *(network.inside(NodeNet(node_number(node)).namespace) for node in nodes)):
            process = stack.enter_context(subprocess.Popen([*prefix, *command], stdout=log, stderr=log))
            stack.callback(process.kill)
        yield address
    # A node would report the registry's digest for the operator's image, so that later jobs see two images.
    for node in nodes:
        images = [*ctr(current_paths(), node), "images"]
        for name in run([*images, "list", "--quiet"]).split():
            if name.startswith(f"{address}/"):
                run([*images, "remove", name])


def test_deploy_installs_and_upgrades(cluster: Cluster, kubeconfig: Path, registry: str, tmp_path: Path) -> None:
    def deploy(**values: object) -> dict[str, str]:
        (tmp_path / "values.json").write_text(json.dumps(values))
        options = [f"--registry={registry}/team", f"--namespace={cluster.namespace}", "--release=pushed"]
        command = [sys.executable, "-m", "dev.deploy", *options, "--values", str(tmp_path / "values.json")]
        run(command, env=environment(), cwd=REPOSITORY)
        return helm.request("GET", f"/api/v1/namespaces/{cluster.namespace}/configmaps/disttrain-client")["data"]

    helm = Helm(kubeconfig, cluster.namespace)
    with pytest.raises(ClusterError, match="replicaCuont"):
        deploy(replicaCuont=1)
    assert not list(tmp_path.glob("images/**/operator"))
    try:
        first = deploy(
            watchNamespaces=[cluster.namespace],
            crds={"enabled": False},
            rbac={"personas": {"create": False}},
            replicaCount=1,
        )
        assert first["image"].startswith(f"{registry}/team/operator:")
        assert first["defaultImage"] == ""
        assert f'Successfully pulled image "{first["image"]}"' in cluster.kubectl("get", "events").stdout
        helm("test", "pushed", "--timeout", "150s")
        deploy(defaultImage="registry.example.com/mine:1")
        assert deploy() == first | {"defaultImage": "registry.example.com/mine:1"}
    finally:
        helm("uninstall", "pushed", "--ignore-not-found")
