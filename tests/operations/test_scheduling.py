"""Lets the real Kubernetes scheduler place the pods of the Helm chart."""

import pytest

from tests.operations.containers import Network, can_isolate, wait_until
from tests.operations.kubernetes import CORE, ControlPlane
from tests.operations.test_deployment import CHART, succeeded

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]


@pytest.fixture
def plane(tmp_path):
    if not can_isolate():
        pytest.skip("needs root, network namespaces and iproute2")
    network = Network(tmp_path)
    try:
        yield ControlPlane(network, schedules=True)
    finally:
        network.close()


def add_host(plane, name, taints):
    metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
    status = {"allocatable": {"cpu": "8", "memory": "16Gi", "pods": "10"}}
    plane.api("/api/v1/nodes", "POST", {"metadata": metadata})
    plane.api(f"/api/v1/nodes/{name}/status", "PATCH", {"status": status})
    plane.api(f"/api/v1/nodes/{name}", "PATCH", {"spec": {"taints": taints}})


def add_volume(plane, name):
    spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"]}
    volume = {"metadata": {"name": name}, "spec": {**spec, "hostPath": {"path": "/unused"}}}
    plane.api("/api/v1/persistentvolumes", "POST", volume)


async def test_a_fourth_pod_runs_beside_a_tainted_control_plane(plane):
    workers = {"worker-1", "worker-2", "worker-3"}
    taint = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}
    for name in sorted({"control-plane", *workers}):
        add_host(plane, name, [] if name in workers else [taint])
        add_volume(plane, name)
    succeeded(plane.helm("install", "quorumq", CHART, "--set=replicas=4"))

    def hosts():
        pods = plane.api(f"{CORE}/pods")["items"]
        return [host for pod in pods if (host := pod["spec"].get("nodeName"))]

    wait_until(lambda: len(hosts()) == 4, "the placement of all pods")
    assert set(hosts()) == workers
