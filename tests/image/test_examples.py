"""Runs the manual's examples for the standalone node, without a container engine."""

import re
import sys

import pytest
import yaml

from tests.image.buildah import BuildahContainer
from tests.operations.containers import wait_until
from tests.operations.standalone import run_with_host_names, wait_until_container_is_healthy
from tests.tidy.source import ROOT

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]

PAGE = (ROOT / "docs/start/tests-and-ci.md").read_text()
COMPOSE, DEFINITIONS, LOCALSTACK, WORKFLOW = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)

AMQP_APPLICATION = """
import os, pika
with pika.BlockingConnection(pika.URLParameters(os.environ["AMQP_URL"])) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    channel.basic_publish("", "jobs", b"job", mandatory=True)
    print(channel.basic_get("jobs")[2].decode())
"""
SNS_APPLICATION = """
import boto3, json, os
endpoint = os.environ["AWS_ENDPOINT_URL"]
sns, sqs = (boto3.client(name, endpoint_url=endpoint) for name in ("sns", "sqs"))
for kind in ("placed", "paid"):
    attributes = {"kind": {"DataType": "String", "StringValue": kind}}
    topic = "arn:aws:sns:us-east-1:000000000000:orders"
    sns.publish(TopicArn=topic, Message=kind, MessageAttributes=attributes)
def receive(queue):
    url = f"{endpoint}/000000000000/{queue}"
    return sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["Body"]
found = sqs.get_queue_attributes(QueueUrl="billing", AttributeNames=["RedrivePolicy"])
target = json.loads(found["Attributes"]["RedrivePolicy"])["deadLetterTargetArn"]
print(json.loads(receive("audit"))["Type"], receive("billing"), target.split(":")[-1])
"""
SQS_APPLICATION = """
import boto3
sqs = boto3.client("sqs", endpoint_url="http://127.0.0.1:9460", region_name="us-east-1")
print(sqs.get_queue_url(QueueName="mail")["QueueUrl"])
"""
KAFKA_APPLICATION = """
import confluent_kafka
producer = confluent_kafka.Producer({"bootstrap.servers": "localhost:32768"})
producer.produce("events", b"event")
print(producer.flush(60), *producer.list_topics(timeout=60).brokers.values())
"""


def start_node(network, image, name, environment, volumes=None):
    container = BuildahContainer(network, image, volumes or {}, environment)
    network.set_names({name: container.address})
    container.start("node", [*container.config["Entrypoint"], *container.config["Cmd"]])
    wait_until_container_is_healthy(container)
    return container


def output_of(network, enter, application, environment):
    program = [sys.executable, "-c", application]
    return run_with_host_names(network, enter, program, environment).strip()


def test_compose(image, network):
    services = yaml.safe_load(COMPOSE)["services"]
    start_node(network, image, "quorumq", services["quorumq"]["environment"])
    neighbour, _ = network.attach()
    assert output_of(network, neighbour, AMQP_APPLICATION, services["app"]["environment"]) == "job"


def test_compose_in_place_of_localstack(image, network, tmp_path):
    services = yaml.safe_load(LOCALSTACK)["services"]
    (tmp_path / "definitions.yaml").write_text(DEFINITIONS)
    mounted = {"/etc/quorumq/definitions.yaml": tmp_path / "definitions.yaml"}
    start_node(network, image, "localstack", services["localstack"]["environment"], mounted)

    (tmp_path / "aws").mkdir()
    volumes = {"/aws": tmp_path / "aws", "/etc/hosts": network.hosts_file}
    key = services["access-key"]
    container = BuildahContainer(network, image, volumes, key["environment"], key["user"])
    container.run(*key["entrypoint"], *key["command"])

    neighbour, _ = network.attach()
    environment = services["app"]["environment"]
    environment["AWS_SHARED_CREDENTIALS_FILE"] = str(tmp_path / "aws/credentials")
    assert output_of(network, neighbour, SNS_APPLICATION, environment) == "Notification paid failed"


def test_growing_a_standalone_node(image, network):
    page = (ROOT / "docs/operate/deployment.md").read_text()
    member = re.findall(r"^QUORUMQ_\w+=.*", page, re.MULTILINE)
    (peers,) = re.findall(r"`(QUORUMQ_PEERS=1=.*?)`", page)
    services = yaml.safe_load(COMPOSE)["services"]
    environment = services["quorumq"]["environment"]
    volumes = {"/etc/hosts": network.hosts_file}
    nodes = [BuildahContainer(network, image, volumes, environment) for _ in range(3)]
    names = {f"node-{number}": node.address for number, node in enumerate(nodes, 1)}
    network.set_names(names | {"quorumq": nodes[0].address})

    def start(number, *variables):
        node = nodes[number - 1]
        own = [one.replace("ID=1", f"ID={number}") for one in variables]
        own = [one if one == peers else one.replace("node-1", f"node-{number}") for one in own]
        node.start(f"node-{number}", ["env", *own, *node.config["Entrypoint"], *node.config["Cmd"]])
        wait_until_container_is_healthy(node)

    def has_three_replicas():
        login = [
            "QUORUMQ_USER=admin",
            f"QUORUMQ_PASSWORD={environment['QUORUMQ_DEFAULT_PASSWORD']}",
        ]
        describe = ["quorumq", "-o", "json", "topic", "describe", "events"]
        described = nodes[2].run("env", *login, *describe, check=False).stdout
        return re.search(r'"replication_factor": ?3', described)

    start(1)
    assert nodes[0].stop(40) == 0
    start(1, *member)
    assert "no longer standalone" not in (network.folder / "node-1.log").read_text()
    start(2, *member, peers)
    start(3, *member, peers)
    wait_until(has_three_replicas, "the replicas")
    neighbour, _ = network.attach()
    assert output_of(network, neighbour, AMQP_APPLICATION, services["app"]["environment"]) == "job"


def test_a_ci_service(image, network, tmp_path):
    job = yaml.safe_load(WORKFLOW)["jobs"]["test"]
    service = job["services"]["quorumq"]
    node = start_node(network, image, "quorumq", service["env"])
    for outside, inside in (map(int, pair.split(":")) for pair in service["ports"]):
        network.publish(("127.0.0.1", outside), (node.address, inside))
    step = ["bash", "-e", "-c", job["steps"][0]["run"]]
    run_with_host_names(network, network.on_host, step, {"GITHUB_ENV": str(tmp_path / "env")})
    key = dict(line.split("=", 1) for line in (tmp_path / "env").read_text().splitlines())
    assert output_of(network, network.on_host, SQS_APPLICATION, key).endswith("/mail")


def test_the_script_for_a_random_kafka_port(image, network, tmp_path):
    (script,) = re.findall(r'SCRIPT = """(.*?)"""', PAGE, re.DOTALL)
    environment = dict(re.findall(r'with_env\("(\w+)", "(.+)"\)', PAGE))
    container = BuildahContainer(network, image, {}, environment)
    container.start("node", ["sh", "-c", script])
    network.publish(("127.0.0.1", 32768), (container.address, 9092))
    container.run("sh", "-c", "echo localhost:32768 > /tmp/kafka")
    wait_until_container_is_healthy(container)
    assert output_of(network, network.on_host, KAFKA_APPLICATION, {}) == "0 localhost:32768/1"
