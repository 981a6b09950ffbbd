"""Starts real nodes from the Dockerfile, the Compose files and the Helm chart."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
from base64 import b64decode
from pathlib import Path

import pika
import pytest
import yaml
from kafka.protocol.metadata import MetadataRequest, MetadataResponse

import quorumq
from node.base import config
from node.base.tls.directory import TlsDirectory
from tests.operations.containers import (
    Container,
    Mount,
    Network,
    build_image,
    can_isolate,
    wait_until,
)
from tests.operations.kubernetes import (
    CLAIMS,
    CORE,
    DOMAIN,
    NAMESPACE,
    ControlPlane,
    Kubelet,
    helm_program,
    http_request,
)
from tests.operations.programs import conda_program
from tests.operations.standalone import (
    DEFINITIONS,
    check_standalone_node,
    use_every_protocol,
    wait_until_container_is_healthy,
)
from tests.tidy.source import ROOT

pytestmark = pytest.mark.timeout(900)  # The first test builds the image and installs programs.

CHART = ROOT / "deploy/helm/quorumq"
SECURED = ["--set=tls.secretName=quorumq-tls", "--set=auth.secretName=quorumq-root"]
OPEN = "--set=tls.mode=disabled,auth.mode=disabled"
WITH_SQS = "--set=sqs.enabled=true"
# Sends 30 records and consumes them. Prints how many the topic has, and the nodes' addresses.
ROUND_TRIP = """
import json, quorumq
with quorumq.blocking.connect() as client:
    client.admin.create_topic("orders", partitions=3)
    client.admin.create_subscription("orders", "billing", kind="queue")
    with client.producer("orders") as producer:
        for number in range(30):
            producer.send(b"order", partition=number % 3)
    with client.consumer("orders", "billing") as consumer:
        for _, record in zip(range(30), consumer):
            record.ack()
    stored = len(list(client.reader("orders", follow=False)))
    print(json.dumps([stored, [n.client_endpoint for n in client.admin.metadata().nodes]]))
"""


def round_trip(container):
    return json.loads(container.run("python", "-c", ROUND_TRIP).stdout)


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    if not can_isolate():
        pytest.skip("needs root, network namespaces and iproute2")
    folder = tmp_path_factory.mktemp("image")
    yield build_image(folder)
    shutil.rmtree(folder)


@pytest.fixture
def network(image, tmp_path):
    network = Network(tmp_path)
    yield network
    network.close()


def compose_services(home, *files, options=()):
    program = conda_program("docker-compose", "5.5.1", "docker-compose")
    command = [program, *options, *(f"--file=deploy/{name}" for name in files)]
    command += ["config", "--format=json"]
    environment = {"PATH": os.environ["PATH"], "HOME": home}
    return json.loads(subprocess.check_output(command, cwd=ROOT, env=environment))["services"]


def compose_container(network, image, name, service):
    assert Path(service["build"]["context"]) == ROOT
    assert service["read_only"]
    mounts = []
    for volume in service["volumes"]:
        path, in_image = network.folder / volume["source"], image.path(volume["target"])
        if not path.exists():  # Docker initializes a volume from the image.
            subprocess.run(["cp", "--archive", in_image, path], check=True)
        mounts.append(Mount(path, volume["target"], volume.get("read_only", False)))
    for target in service.get("tmpfs", []):
        (path := network.folder / f"{name}-tmpfs").mkdir()
        path.chmod(0o1777)
        mounts.append(Mount(path, target))
    container = Container(network, image, service.get("environment", {}), mounts)
    for port in service.get("ports", []):
        assert port["host_ip"] == "127.0.0.1"
        network.publish(("127.0.0.1", int(port["published"])), (container.address, port["target"]))
    return container


def check_console(network, address, *, tls, host):
    def get(path):
        return network.call(http_request, address, path, tls=tls, headers={"Host": host})

    status, page = get("/")
    assert (status, page[:15].lower()) == (200, b"<!doctype html>"), host
    assert json.loads(get("/api/v1/session")[1])["auth_required"] == tls


def check_sqs(network, address, *, tls):
    _, answer = network.call(http_request, address, "/?Action=ListQueues", tls=tls, headers={})
    assert (b"MissingAuthenticationToken" if tls else b"<ListQueuesResponse") in answer


def amqp_product(address):
    with pika.BlockingConnection(pika.ConnectionParameters(*address)) as connection:
        return connection._impl.server_properties["product"]


def first_reply(address, request):
    with socket.create_connection(address, timeout=30) as connection:
        connection.sendall(request)
        return connection.recv(1024)


def kafka_brokers(address):
    request = MetadataRequest(topics=[], version=1)
    request.with_header()
    with socket.create_connection(address, timeout=30) as connection:
        connection.sendall(request.encode(header=True, framed=True))
        with connection.makefile("rb") as answer:
            frame = answer.read(int.from_bytes(answer.read(4)))
    return [(b.host, b.port) for b in MetadataResponse.decode(frame, 1, header=True).brokers]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("tls", "workers"),
    [
        pytest.param(False, 1, id="plaintext"),
        pytest.param(True, 1, id="tls"),
        pytest.param(False, 2, id="workers"),
    ],
)
async def test_compose_runs_a_cluster_that_the_host_can_use(image, network, tls, workers):
    overlays = ["compose.sqs.yaml", "compose.kafka.yaml", "compose.amqp.yaml"]
    overlays += ["compose.activemq.yaml", "compose.mqtt.yaml"]
    overlays += ["compose.tls.yaml"] * tls + ["compose.workers.yaml"] * (workers > 1)
    services = compose_services(network.folder, "compose.yaml", *overlays)
    environment, mounts = {}, []
    if tls:
        setup = services.pop("certificates")
        container = compose_container(network, image, "certificates", setup)
        for _ in range(2):  # It runs at every `up`.
            container.run(*setup["entrypoint"], *setup["command"])
        environment = {"QUORUMQ_CA_FILE": "/tmp/ca.pem", "QUORUMQ_TOKEN_FILE": "/tmp/root.token"}
        mounts = [Mount(network.folder / "tls", "/tmp", True)]
    nodes = {name: compose_container(network, image, name, s) for name, s in services.items()}
    network.set_names({name: node.address for name, node in nodes.items()})

    def is_healthy(name):
        assert nodes[name].process.poll() is None, f"{name} crashed"
        _, *test = services[name]["healthcheck"]["test"]
        return nodes[name].run(*test, check=False).returncode == 0

    for name, node in nodes.items():
        assert name == "node-1" or not is_healthy("node-1")
        node.start(name, [*image.entrypoint, *image.arguments])
    wait_until(lambda: all(map(is_healthy, nodes)), "the health checks")
    assert nodes["node-1"].is_healthy()

    host = Container(network, image, environment, mounts, on_host=True)
    assert round_trip(host) == [30, list(quorumq.DEFAULT_SERVERS)]
    assert round_trip(nodes["node-2"])[0] == 60  # Here the advertised addresses are of no use.
    for port in (9480, 9481, 9482):
        check_console(network, f"127.0.0.1:{port}", tls=tls, host=f"localhost:{port}")
        check_sqs(network, f"127.0.0.1:{port - 20}", tls=tls)
    if not tls:
        ports = [("127.0.0.1", port) for port in (9092, 9093, 9094)]
        if workers > 1:
            ports = [("127.0.0.1", first + k) for first in (19100, 19200, 19300) for k in (0, 1)]
        wait_until(
            lambda: sorted(network.call(kafka_brokers, ports[1])) == ports, "the Kafka addresses"
        )
        assert network.call(amqp_product, ("127.0.0.1", 5673)) == "quorumq"
        login = b"CONNECT\naccept-version:1.2\nhost:localhost\n\n\0"
        assert network.call(first_reply, ("127.0.0.1", 61623), login).startswith(b"CONNECTED\n")
        connect = b"\x10\x0c\0\x04MQTT\x04\x02\0\0\0\0"
        assert network.call(first_reply, ("127.0.0.1", 1884), connect) == b"\x20\x02\0\0"
        wire_format = b"\0\0\0\x0e\x01ActiveMQ\0\0\0\x0c\0"  # version 12, without options
        assert b"ActiveMQ" in network.call(first_reply, ("127.0.0.1", 61626), wire_format)
    assert "Uid:\t10001\t" in Path(f"/proc/{nodes['node-1'].process.pid}/status").read_text()
    assert nodes["node-1"].stop(40) == 0
    assert round_trip(host)[0] == 90


def single_container(network, image, environment, *mounts):
    """Returns a container with the volume `data`, which later containers get again."""
    volume = network.folder / "data"
    if not volume.exists():
        subprocess.run(["cp", "--archive", image.path("/var/lib/quorumq"), volume], check=True)
    return Container(network, image, environment, [Mount(volume, "/var/lib/quorumq"), *mounts])


def listening_ports(container):
    sockets = container.run("ss", "--no-header", "--listening", "--tcp", "--numeric").stdout
    return {line.split()[3] for line in sockets.splitlines()}


@pytest.mark.exhaustive
async def test_the_image_runs_a_standalone_node(image, network):
    (network.folder / "definitions.yaml").write_text(DEFINITIONS)
    definitions = Mount(network.folder / "definitions.yaml", "/etc/quorumq/definitions.yaml", True)
    environment = {"QUORUMQ_KAFKA_ADVERTISE": "127.0.0.1:10092", "QUORUMQ_AUTH_MODE": "disabled"}
    container = single_container(network, image, environment, definitions)
    try:
        check_standalone_node(network, container, [*image.entrypoint, *image.arguments], 1000)
    finally:
        image.path(definitions.target).unlink()  # Other containers would find an empty file.


@pytest.mark.exhaustive
@pytest.mark.parametrize("page", ["README.md", "docs/operate/deployment.md"])
async def test_the_manuals_docker_run_starts_a_node_that_requires_logins(image, network, page):
    command = [*image.entrypoint, *image.arguments]
    assert single_container(network, image, {}).run(*command, check=False).returncode == 2
    variables = re.findall(r" (?:-e|--env) (QUORUMQ_DEFAULT_\w+)=(\S+)", (ROOT / page).read_text())
    container = single_container(network, image, dict(variables))
    container.start("node", command)
    wait_until_container_is_healthy(container)
    assert "UNAUTHENTICATED" in container.run("quorumq", "topic", "list", check=False).stderr
    login = [f"{name.replace('DEFAULT_', '')}={value}" for name, value in variables]
    assert "admin" in container.run("env", *login, "quorumq", "whoami").stdout
    assert network.call(http_request, f"{container.address}:9600", "/metrics", tls=False)[0] == 401


@pytest.mark.exhaustive
async def test_a_member_opens_no_further_port_and_needs_its_settings(image, network):
    command = [*image.entrypoint, *image.arguments]
    no_logins = {"QUORUMQ_AUTH_MODE": "disabled"}
    settings = {"QUORUMQ_NODE_ID": "1", "QUORUMQ_ADVERTISE": "127.0.0.1:9400", **no_logins}
    member = single_container(network, image, settings)
    member.start("member", command)
    wait_until_container_is_healthy(member)
    ports = {address.rpartition(":")[2] for address in listening_ports(member)}
    assert ports == {"9400", "9500", "9600"}
    assert member.stop(40) == 0
    refused = single_container(network, image, no_logins).run(*command, check=False)
    assert refused.returncode == 11
    assert "QUORUMQ_NODE_ID" in refused.stderr


@pytest.mark.exhaustive
async def test_a_secured_standalone_node_applies_its_definitions(image, network):
    files = TlsDirectory(network.folder / "tls")
    files.initialize({1: ["127.0.0.1"]})
    (files.path / "shop.yaml").write_text(DEFINITIONS)
    subprocess.run(["chown", "--recursive", image.user, files.path], check=True)
    settings = TlsDirectory(Path("/tmp")).node_settings(1)
    settings |= {"ca_file": "/tmp/ca.pem", "token_file": "/tmp/root.token"}
    environment = {config.variable_of(name): value for name, value in settings.items()}
    container = single_container(network, image, environment, Mount(files.path, "/tmp"))
    command = [*image.entrypoint, *image.arguments, "--definitions=/tmp/shop.yaml"]
    container.start("node", command)
    wait_until_container_is_healthy(container)
    assert "declared" in container.run("quorumq", "queue", "list").stdout
    assert container.stop(40) == 0
    (files.path / "shop.yaml").write_text("topics: [{name: wide, replication_factor: 3}]")
    refused = container.run(*command, "--data-dir=new", check=False)  # Only a first start fails.
    assert refused.returncode == 2
    assert "error: CONFIG: /tmp/shop.yaml" in refused.stderr


@pytest.mark.exhaustive
async def test_a_development_cluster_serves_other_containers(image, network):
    container = single_container(network, image, {})
    options = ["--host=0.0.0.0", "--all", "--nodes=3", "--data-dir=dev", "--set=auth_mode=disabled"]
    container.start("dev", [*image.entrypoint, "dev", *options])
    wait_until(lambda: "Ctrl-C" in (network.folder / "dev.log").read_text(), "the banner")
    assert "unprotected" in (network.folder / "dev.log").read_text()
    assert container.is_healthy()
    neighbour, _ = network.attach()
    found = use_every_protocol(network, neighbour, container.address, "sent")
    assert found["kafka brokers"] == [f"{container.address}:{port}" for port in (9092, 9093, 9094)]
    assert container.stop(40) == 0


def helm_offline(tmp_path, *arguments):
    command = [helm_program(), *arguments]
    return subprocess.run(command, env={"HOME": tmp_path}, capture_output=True, text=True)


async def test_the_chart_passes_lint(tmp_path):
    for values in ([], SECURED, [OPEN], ["--set=replicas=1,http.enabled=false"]):
        result = helm_offline(tmp_path, "lint", "--strict", CHART, *values)
        assert result.returncode == 0, result.stdout


@pytest.mark.parametrize(
    ("name", "port"),
    [
        ("sqs", 9460),
        ("kafka", 9092),
        ("amqp", 5672),
        ("redis", 6379),
        ("openwire", 61616),
        ("stomp", 61613),
        ("stompWebSocket", 61614),
        ("mqtt", 1883),
        ("mqttWebSocket", 8083),
    ],
)
async def test_the_chart_opens_a_protocol_port_only_on_request(tmp_path, name, port):
    for values in ([], [f"--set={name}=null"]):
        # The chart's random Secrets could contain the number.
        text = succeeded(helm_offline(tmp_path, "template", CHART, *SECURED, *values))
        assert str(port) not in text
    enabled = f"--set={name}.enabled=true"
    manifests = succeeded(helm_offline(tmp_path, "template", "quorumq", CHART, enabled))
    found = {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(manifests)}
    (container,) = found["StatefulSet", "quorumq"]["spec"]["template"]["spec"]["containers"]
    name = name.replace("WebSocket", "-websocket")
    variable = config.variable_of(f"{name.replace('-', '_')}_listen")
    assert {"name": variable, "value": f"0.0.0.0:{port}"} in container["env"]
    assert {"name": name, "containerPort": port} in container["ports"]
    ports = found["Service", "quorumq"]["spec"]["ports"]
    assert {"name": name, "port": port, "targetPort": name} in ports


async def test_the_chart_gives_each_worker_resources_and_ports(tmp_path):
    def container_of(values):
        text = succeeded(helm_offline(tmp_path, "template", CHART, f"--set={values}"))
        (found,) = [one for one in yaml.safe_load_all(text) if one["kind"] == "StatefulSet"]
        (container,) = found["spec"]["template"]["spec"]["containers"]
        return container, {one["name"]: one.get("value") for one in container["env"]}

    container, variables = container_of("workers=3,kafka.enabled=true,resources.limits.cpu=1500m")
    assert container["resources"] == {
        "requests": {"cpu": "3", "memory": "3Gi"},
        "limits": {"cpu": "4500m", "memory": "3Gi"},
    }
    ports = {port["containerPort"] for port in container["ports"]}
    assert ports == {9400, 9410, 9411, 9412, 9480, 9500, 9600, 9092, 9093, 9094}
    own = {"node_id": 1, "advertise": "a:9400", "peer_advertise": "a:9500"}
    node = config.load(own, variables | {"QUORUMQ_ADVERTISE": ""})
    last = node.for_worker(node.workers - 1)
    assert (last.worker_advertise, last.kafka_advertise) == ("a:9412", "a:9094")

    _, variables = container_of("workers=2,settings.advertise=mq.example:9400")
    assert "QUORUMQ_WORKER_LISTEN" not in variables
    container, variables = container_of("workers=null")
    assert container["resources"] == {
        "requests": {"cpu": "1", "memory": "1Gi"},
        "limits": {"memory": "1Gi"},
    }
    assert "QUORUMQ_WORKERS" not in variables


@pytest.mark.parametrize("with_kafka", [False, True])
async def test_compose_publishes_the_kafka_port_of_each_worker(with_kafka):
    names = ["compose.yaml", *["compose.kafka.yaml"] * with_kafka, "compose.workers.yaml"]
    files = [yaml.safe_load((ROOT / "deploy" / name).read_text())["services"] for name in names]
    for name in files[0]:
        variables = {k: v for file in files for k, v in file[name]["environment"].items()}
        node = config.load({"data_dir": "data"}, variables)
        assert node.workers == 2
        for worker in map(node.for_worker, range(node.workers * with_kafka)):
            port = worker.kafka_listen.rpartition(":")[2]
            assert f"{worker.kafka_advertise}:{port}" in files[-1][name]["ports"]


async def test_the_chart_applies_a_definitions_file(tmp_path):
    file = ROOT / "tests/simulation/definitions/shop.yaml"
    values = f"--set-file=definitions.file={file}", "--set=definitions.prune=true,tls.secretName=t"
    text = succeeded(helm_offline(tmp_path, "template", "quorumq", CHART, *values))
    found = {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text)}
    ((name, data),) = found["ConfigMap", "quorumq-definitions"]["binaryData"].items()
    assert b64decode(data) == file.read_bytes()
    pod = found["Job", "quorumq-definitions"]["spec"]["template"]
    (container,) = pod["spec"]["containers"]
    (rule,) = found["Job", "quorumq-definitions"]["spec"]["podFailurePolicy"]["rules"]
    assert rule["onExitCodes"]["values"] == [2, 4]
    assert {"name": "QUORUMQ_DURING_ROLLOUT", "value": "true"} in container["env"]
    folder = container["volumeMounts"][0]["mountPath"]
    assert container["args"] == ["definitions", "apply", f"{folder}/{name}", "--prune"]
    assert [one["key"] for one in pod["spec"]["volumes"][1]["secret"]["items"]] == ["ca.pem"]
    selector = found["Service", "quorumq"]["spec"]["selector"]
    assert not selector.items() <= pod["metadata"]["labels"].items()
    assert "Job" not in succeeded(helm_offline(tmp_path, "template", CHART))


async def test_the_chart_passes_the_remote_store_and_the_keys_to_the_node(tmp_path):
    def pod_of(values):
        text = succeeded(helm_offline(tmp_path, "template", CHART, f"--set={values}"))
        (found,) = [one for one in yaml.safe_load_all(text) if one["kind"] == "StatefulSet"]
        return found["spec"]["template"]["spec"]

    store = "remoteStore.location=s3://records/a,remoteStore.endpoint=https://s3.example"
    pod = pod_of(f"{store},remoteStore.secretName=s3,encryption.secretName=k,serviceAccountName=sa")
    (container,) = pod["containers"]
    variables = {one["name"]: one.get("value") for one in container["env"]}
    own = {"node_id": 1, "advertise": "a:9400", "peer_advertise": "a:9500"}
    node = config.load(own, variables | {"QUORUMQ_ADVERTISE": ""})
    assert (node.remote_store, node.remote_store_endpoint) == (
        "s3://records/a",
        "https://s3.example",
    )
    assert container["envFrom"] == [{"secretRef": {"name": "s3"}}]
    assert pod["serviceAccountName"] == "sa"
    mounts = {Path(one["mountPath"]): one["name"] for one in container["volumeMounts"]}
    volumes = {one["name"]: one for one in pod["volumes"]}
    assert volumes[mounts[node.encryption_key_file.parent]]["secret"]["secretName"] == "k"
    older = str(pod_of("remoteStore=null,encryption=null")).lower()  # as after `--reuse-values`
    assert "remote" not in older
    assert "encryption" not in older


async def test_compose_mounts_the_remote_store_and_the_keys_in_every_node(tmp_path):
    (tmp_path / "env").write_text(f"KEY_FILE={tmp_path}/keys")
    names = "compose.yaml", "compose.tiering.yaml", "compose.encryption.yaml"
    services = compose_services(tmp_path, *names, options=[f"--env-file={tmp_path}/env"])
    assert len(services) == 3
    for service in services.values():
        node = config.load({"data_dir": "/var/lib/quorumq/data"}, service["environment"])
        volumes = {one["target"]: one["source"] for one in service["volumes"]}
        assert volumes.keys() == {"/var/lib/quorumq", node.remote_store}
        assert volumes[node.remote_store] == "remote"
        assert [one["target"] for one in service["secrets"]] == [str(node.encryption_key_file)]


async def test_the_chart_passes_delays_and_proxies_to_the_node(tmp_path):
    values = [
        "--set=shutdownDelaySeconds=null",  # as after `--reuse-values` from an older chart
        "--set=proxyProtocol.networks={10.0.1.0/24,fd00::/8},proxyProtocol.listeners={amqp}",
        "--set=trustedProxies.networks={10.0.2.7},trustedProxies.header=forwarded",
        "--set=stompWebSocket.enabled=true,stompWebSocket.origins={https://a.example,http://b:81}",
        "--set=mqttWebSocket.enabled=true,mqttWebSocket.origins={https://c.example}",
    ]
    manifests = yaml.safe_load_all(succeeded(helm_offline(tmp_path, "template", CHART, *values)))
    (pod,) = [one["spec"]["template"]["spec"] for one in manifests if one["kind"] == "StatefulSet"]
    assert {rule["nodeTaintsPolicy"] for rule in pod["topologySpreadConstraints"]} == {"Honor"}
    variables = {one["name"]: one.get("value") for one in pod["containers"][0]["env"]}
    own = {"node_id": 1, "advertise": "a:9400", "peer_advertise": "a:9500"}
    node = config.load(own, variables | {"QUORUMQ_ADVERTISE": ""})
    assert (node.ready_delay_ms, node.shutdown_delay_ms) == (0, 5_000)
    assert node.proxy_protocol_networks == ("10.0.1.0/24", "fd00::/8")
    assert (node.proxy_protocol_listeners, node.proxy_protocol_optional) == (("amqp",), False)
    assert (node.trusted_proxies, node.trusted_proxy_header) == (("10.0.2.7/32",), "forwarded")
    assert node.stomp_websocket_origins == ("https://a.example", "http://b:81")
    assert node.mqtt_websocket_origins == ("https://c.example",)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("replicas=0", "/replicas"),
        ("replicaCount=5", "replicaCount"),
        ("tls.mode=off", "/tls/mode"),
        ("storage.size=20GB", "/storage/size"),
        ("settings.node_id=2", "settings.node_id is determined by the chart"),
        ("settings.tls_mode=allowed", "settings.tls_mode is determined by the chart"),
        ("settings.listen=a:1", "settings.listen is determined by the chart"),
        ("tls.certManager.enabled=true", "tls.secretName"),
        ("kafka.external.advertise=a:1", "needs kafka.enabled"),
        ("kafka.enabled=true,kafka.external.advertise=a:1", "its own address"),
        ("tls.mode=disabled,tls.publicSecretName=public", "tls.publicSecretName needs TLS"),
        ("tls.mode=disabled", "settings.auth_allow_plaintext_peers=true"),
        ("tls.mode=preferred", "settings.auth_allow_plaintext_peers=true"),
        ("serviceMonitor.enabled=true", "serviceMonitor.secretName"),
    ],
)
async def test_the_chart_rejects_bad_values(tmp_path, value, message):
    result = helm_offline(tmp_path, "template", CHART, f"--set={value}")
    assert result.returncode
    assert message in result.stderr


async def test_the_chart_warns_of_misspelled_settings(tmp_path):
    values = "--set=settings.encryption_keyfile=k,settings.auht_mode=a,settings.log_level=debug"
    text = succeeded(helm_offline(tmp_path, "template", CHART, values))
    assert "encryption_keyfile is not a node setting; did you mean encryption_key_file?" in text
    assert "# WARNING: settings.auht_mode is not a node setting" in text
    assert "settings.log_level" not in text


def upgrade(plane, *values):
    without_delays = "--set=shutdownDelaySeconds=0"
    values = ("--set=settings.dead_after_ms=2s", without_delays, WITH_SQS, *values)
    return plane.helm("upgrade", "--install", "quorumq", CHART, *values)


def succeeded(result):
    assert result.returncode == 0, result.stderr
    return result.stdout


def check_dry_runs(plane, folder):
    def dry_run(release, *values):
        manifests = succeeded(plane.helm("template", release, CHART, *values))
        command = ["apply", "--dry-run=server", "--warnings-as-errors", "--filename=-"]
        return plane.kubectl(*command, stdin=manifests)

    unusual = {
        "replicas": 5,
        "listenHost": "[::]",
        "imagePullSecrets": [{"name": "registry"}],
        "storage": {"className": "fast"},
        "spread": {"hosts": "preferred", "zones": "required"},
        "settings": {"calls_max": 2_000_000},
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "high",
        "podLabels": {"team": "a"},
        "podAnnotations": {"note": "b"},
        "extraEnv": [{"name": "TZ", "value": "UTC"}],
        "extraVolumes": [{"name": "audit", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "audit", "mountPath": "/audit"}],
        "updateStrategy": "OnDelete",
        "service": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]},
        "kafka": {"enabled": True, "external": {"advertise": "mq-$(QUORUMQ_NODE_ID).example:9092"}},
    }
    (values := folder / "values.yaml").write_text(yaml.dump(unusual))
    assert 'value: "2000000"' in succeeded(plane.helm("template", CHART, "--values", values))
    assert succeeded(dry_run("quorumq")).count("(server dry run)") == 7
    succeeded(dry_run("a" * 53, *SECURED, "--values", values))
    root = dry_run("quorumq", "--set=podSecurityContext.runAsUser=0")
    assert 'violate PodSecurity "restricted' in root.stderr


@pytest.mark.exhaustive
async def test_an_open_release_stays_open_or_is_secured_in_steps(image, network):
    plane = ControlPlane(network)
    check_dry_runs(plane, network.folder)
    kubelet = Kubelet(plane, network, image)
    assert "WARNING" in succeeded(upgrade(plane, OPEN))
    kubelet.run_until_rolled_out("quorumq")
    client = Container(network, image, {"QUORUMQ_SERVERS": f"quorumq.{DOMAIN}:9400"}, [])
    addresses = [f"quorumq-{number}.quorumq-nodes.{DOMAIN}:9400" for number in (1, 2, 3)]
    assert round_trip(client) == [30, addresses]
    first = kubelet.pods["quorumq-1"].container
    for host in ("localhost", "quorumq", f"quorumq.{NAMESPACE}", f"quorumq.{DOMAIN}"):
        check_console(network, f"{first.address}:9480", tls=False, host=f"{host}:9480")
    budget = f"/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets/quorumq"
    wait_until(lambda: plane.api(budget)["status"]["disruptionsAllowed"] == 1, "the budget")

    assert "set tls.mode=disabled,auth.mode=disabled" in upgrade(plane).stderr
    for tls, auth in ("allowed", "permissive"), ("preferred", "permissive"), ("required",) * 2:
        succeeded(upgrade(plane, f"--set=tls.mode={tls},auth.mode={auth}"))
        kubelet.run_until_rolled_out("quorumq")
    first = kubelet.pods["quorumq-1"].container
    assert round_trip(first)[0] == 60
    check_console(network, f"{first.address}:9480", tls=True, host="localhost:9480")


@pytest.mark.exhaustive
async def test_the_default_chart_is_protected_and_keeps_its_secrets(image, network):
    def generated():
        found = plane.api(f"{CORE}/secrets")["items"]
        return {one["metadata"]["name"]: one["data"] for one in found if one["type"] == "Opaque"}

    plane = ControlPlane(network)
    kubelet = Kubelet(plane, network, image)
    assert "WARNING" not in succeeded(upgrade(plane))
    kubelet.run_until_rolled_out("quorumq")
    secrets = generated()
    assert secrets.keys() == {"quorumq-tls-ca", "quorumq-root-token"}
    first = kubelet.pods["quorumq-1"].container
    assert round_trip(first)[0] == 30
    assert first.run("ls", "/etc/quorumq/tls").stdout.split() == [
        "ca.pem",
        "node-1.key",
        "node-1.pem",
    ]
    check_console(network, f"{first.address}:9480", tls=True, host="localhost:9480")
    assert network.call(http_request, f"{first.address}:9600", "/metrics", tls=True)[0] == 401

    succeeded(upgrade(plane, "--set=replicas=4"))
    kubelet.run_until_rolled_out("quorumq")
    assert kubelet.pods["quorumq-1"].container is first
    assert round_trip(kubelet.pods["quorumq-4"].container)[0] == 60

    rendered = succeeded(plane.helm("template", "quorumq", CHART, "-s", "templates/secrets.yaml"))
    assert "immutable" in plane.kubectl("apply", "--filename=-", stdin=rendered).stderr
    succeeded(plane.helm("uninstall", "quorumq"))
    succeeded(upgrade(plane, "--set=replicas=4"))
    assert generated() == secrets


def wait_until_healthy(kubelet):
    def is_healthy():
        container = kubelet.pods["quorumq-1"].container
        return container.run("quorumq", "cluster", "health", check=False).returncode == 0

    kubelet.run_until(is_healthy, "a healthy cluster")


@pytest.mark.exhaustive
async def test_the_secured_chart_survives_a_rolling_update(image, network):
    plane = ControlPlane(network)
    files = TlsDirectory(network.folder / "tls")
    service = f"quorumq.{DOMAIN}"
    files.initialize({n: [f"quorumq-{n}.quorumq-nodes.{DOMAIN}", service] for n in (1, 2, 3)})

    def create_secret(name, *paths):
        sources = [f"--from-file={path}" for path in paths]
        succeeded(plane.kubectl("create", "secret", "generic", name, *sources))

    create_secret("everything", files.path)
    create_secret("quorumq-tls", files.ca_file, *files.path.glob("node-*"))
    create_secret("quorumq-root", files.root_token_file)
    assert "contains ca.key" in upgrade(plane, "--set=tls.secretName=everything").stderr
    assert "lacks node-4.pem" in upgrade(plane, *SECURED, "--set=replicas=4").stderr
    assert "WARNING" not in succeeded(upgrade(plane, *SECURED))
    kubelet = Kubelet(plane, network, image)
    kubelet.run_until_rolled_out("quorumq")
    assert "set tls.secretName as before" in upgrade(plane).stderr
    assert all(kubelet.passes(pod, "livenessProbe") for pod in kubelet.pods.values())
    first = kubelet.pods["quorumq-1"].container
    assert round_trip(first)[0] == 30
    check_console(network, f"{first.address}:9480", tls=True, host=f"{service}:9480")
    check_sqs(network, f"{first.address}:9460", tls=True)
    anonymous = first.run(
        "env", "-u", "QUORUMQ_TOKEN_FILE", "quorumq", "topic", "list", check=False
    )
    assert "UNAUTHENTICATED" in anonymous.stderr

    before = {pod.container.address for pod in kubelet.pods.values()}
    succeeded(upgrade(plane, *SECURED, "--set=settings.log_format=console"))
    kubelet.run_until_rolled_out("quorumq")
    assert before.isdisjoint(pod.container.address for pod in kubelet.pods.values())
    wait_until_healthy(kubelet)
    assert round_trip(kubelet.pods["quorumq-3"].container)[0] == 60
    assert len(plane.api(CLAIMS)["items"]) == 3
