from pathlib import Path

import pytest

from dev.cluster.provider import HostState, Provider, choose_provider

MANAGED = Path("/home/ada/.cache/disttrain/cluster/kubeconfig")


def make_host(**changes):
    values = {
        "kubeconfig": "",
        "managed_kubeconfigs": (MANAGED,),
        "docker_engine": False,
        "kind": False,
        "local_started": False,
    }
    return HostState(**{**values, **changes})


CASES = {
    "bare machine": (make_host(), Provider.LOCAL),
    "KUBECONFIG is set": (make_host(kubeconfig="/etc/production"), Provider.EXTERNAL),
    "KUBECONFIG wins over kind and a started cluster": (
        make_host(kubeconfig="/etc/production", docker_engine=True, kind=True, local_started=True),
        Provider.EXTERNAL,
    ),
    "KUBECONFIG points to the local cluster": (make_host(kubeconfig=str(MANAGED)), Provider.LOCAL),
    "Docker and kind": (make_host(docker_engine=True, kind=True), Provider.KIND),
    "Docker without kind": (make_host(docker_engine=True), Provider.LOCAL),
    "kind without Docker": (make_host(kind=True), Provider.LOCAL),
    "started cluster wins over kind": (make_host(docker_engine=True, kind=True, local_started=True), Provider.LOCAL),
    "override": (make_host(docker_engine=True, kind=True, override="local"), Provider.LOCAL),
}


@pytest.mark.parametrize(("host", "provider"), CASES.values(), ids=CASES.keys())
def test_choice(host, provider):
    choice = choose_provider(host)
    assert choice.provider is provider
    assert choice.reason


def test_unknown_override_lists_providers():
    with pytest.raises(ValueError, match="external, kind, local"):
        choose_provider(make_host(override="minikube"))


def test_external_override_requires_kubeconfig():
    with pytest.raises(ValueError, match="KUBECONFIG"):
        choose_provider(make_host(override="external"))
