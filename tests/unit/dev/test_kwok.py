import yaml

from dev.cluster.kwok import STAGES, fake_node


def test_fake_node_is_tainted():
    (taint,) = fake_node(1)["spec"]["taints"]
    assert taint["effect"] == "NoSchedule"


def test_fake_node_has_kwok_annotation():
    assert fake_node(3)["metadata"]["annotations"] == {"kwok.x-k8s.io/node": "fake"}


def test_stages_cover_node_and_pod_lifecycle():
    names = {stage["metadata"]["name"] for stage in yaml.safe_load_all(STAGES.read_text())}
    assert names == {"node-initialize", "pod-ready", "pod-delete", "pod-complete"}
