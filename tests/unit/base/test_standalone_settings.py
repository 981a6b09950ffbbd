"""Checks when `quorumq serve --standalone` runs a standalone node, and with which settings."""

import re

import pytest

from node.base import config
from node.base.config.near_misses import near_miss_warnings
from node.base.config.other_brokers import other_broker_warning
from node.base.tls.exposure import exposure_summary, host_warnings
from node.cli.nodes.default_user import DefaultUser
from tests.tidy.source import ROOT

DOCKERFILE = (ROOT / "Dockerfile").read_text()
IMAGE = dict(re.findall(r"^    (QUORUMQ_\w+)=(\S+)", DOCKERFILE, re.MULTILINE))


def load(flags=None, file=None, **variables):
    return config.load_standalone(flags or {}, IMAGE | variables, file)


def test_every_protocol_listens_on_a_port_that_the_image_exposes():
    node = load()
    assert {one.name for one in node.protocol_listeners} == {*config.PROTOCOLS, "kafka:containers"}
    endpoints = [node.listen, node.http_listen, node.metrics_listen]
    endpoints += [one.listen for one in node.protocol_listeners]
    (exposed,) = re.findall(r"^EXPOSE (.+)", DOCKERFILE, re.MULTILINE)
    assert set(endpoints) == {f"[::]:{port}" for port in exposed.split() if port != "9500"}
    assert node.peers == {1: "127.0.0.1:9500"}
    assert list(host_warnings(node, ["127.0.0.1"])) == []


@pytest.mark.parametrize(
    "variables",
    [
        {"QUORUMQ_NODE_ID": "1"},
        {"QUORUMQ_NODE_ID": ""},
        {"QUORUMQ_NODEID": "2"},
        {"QUORUMQ_PEERS": "1=a:9500,2=b:9500"},
        {"QUORUMQ_PEER": "1=a:9500,2=b:9500"},
        {"QUORUMQ_PEER_LISTEN": "0.0.0.0:9500"},
        {"QUORUMQ_PEER_ADVERTISE": "a:9500"},
    ],
)
def test_any_variable_of_a_member_prevents_it(variables):
    assert load(**variables) is None


def test_so_does_a_flag_or_a_file(tmp_path):
    assert load({"node_id": "1"}) is None
    (tmp_path / "node.toml").write_text("node_id = 1")
    assert load(file=tmp_path / "node.toml") is None


def test_other_settings_and_the_variables_of_services_do_not():
    services = {"QUORUMQ_PEERS_SERVICE_HOST": "10.0.0.1", "QUORUMQ_PORT": "tcp://10.0.0.1:9400"}
    node = load(QUORUMQ_LOG_LEVEL="debug", QUORUMQ_AMQP_LISTEN="127.0.0.1:1", **services)
    assert (node.log_level, node.amqp_listen) == ("debug", "127.0.0.1:1")


@pytest.mark.parametrize(
    ("variables", "address"),
    [
        ({}, "127.0.0.1:9092"),
        ({"QUORUMQ_KAFKA_ADVERTISE": "localhost:19092"}, "localhost:19092"),
        ({"QUORUMQ_ADVERTISE": "mq.example:9400"}, "mq.example:9092"),
    ],
)
def test_one_variable_moves_the_kafka_address_of_the_host_alone(variables, address):
    endpoints = load(**variables).protocol_endpoints
    assert (endpoints["kafka"], endpoints["kafka:containers"]) == (address, "*:29092")


def test_a_flag_disables_both_kafka_listeners():
    assert not any("kafka" in name for name in load({"kafka_listen": ""}).protocol_endpoints)


def test_one_line_names_all_unprotected_ports():
    node = load()
    summary = exposure_summary(node)
    assert all(f"{one.listen} (" in summary for one in node.protocol_listeners)
    assert "without credentials" in summary
    assert "without credentials" not in exposure_summary(load(QUORUMQ_AUTH_MODE="required"))
    assert exposure_summary(config.load({"node_id": 1, "data_dir": "data"}, {})) == ""


def test_one_line_names_what_other_brokers_would_read(tmp_path):
    (tmp_path / "var/lib/rabbitmq").mkdir(parents=True)
    (tmp_path / "etc/rabbitmq").mkdir(parents=True)
    (tmp_path / "etc/rabbitmq/definitions.json").touch()
    variables = {"RABBITMQ_DEFAULT_PASS": "a-secret", "KAFKA_CFG_NUM_PARTITIONS": "6"}
    warning = other_broker_warning(variables | {"SERVICES": "sqs"}, tmp_path)
    assert "/etc/rabbitmq/definitions.json, use QUORUMQ_DEFINITIONS" in warning
    assert "RABBITMQ_DEFAULT_PASS, use QUORUMQ_DEFAULT_PASSWORD" in warning
    assert "KAFKA_CFG_NUM_PARTITIONS, use QUORUMQ_KAFKA_DEFAULT_PARTITIONS" in warning
    assert "SERVICES, use QUORUMQ_*" in warning
    assert "/var/lib/rabbitmq, use a volume at /var/lib/quorumq" in warning
    assert "a-secret" not in warning
    services = {"KAFKA_SERVICE_HOST": "10.0.0.1", "RABBITMQ_PORT": "tcp://10.0.0.1:5672"}
    assert other_broker_warning(IMAGE | services, tmp_path / "empty") == ""


def test_a_misspelled_variable_of_the_default_user_is_reported():
    (warning,) = near_miss_warnings({"QUORUMQ_DEFAULT_USER": "ada", "QUORUMQ_DEFAULT_PASS": "x"})
    assert warning.endswith("did you mean QUORUMQ_DEFAULT_PASSWORD?")


@pytest.mark.parametrize(
    ("variables", "problem"),
    [
        ({}, "also needs QUORUMQ_DEFAULT_PASSWORD"),
        ({"PASSWORD": "secret" * 200}, "1 to 1024 bytes"),
        ({"PASSWORD": "a-secret\udcff"}, "not UTF-8"),
        ({"PASSWORD": "a-secret", "PASSWORD_FILE": "file"}, "either"),
        ({"PASSWORD_FILE": "missing"}, "cannot read"),
        ({"PASSWORD": "a-secret", "USER": "root"}, "reserved"),
    ],
)
def test_an_invalid_default_user_is_explained_without_its_password(variables, problem):
    given = {"USER": "ada"} | variables
    with pytest.raises(ValueError, match=problem) as raised:
        DefaultUser.of({f"QUORUMQ_DEFAULT_{name}": value for name, value in given.items()})
    assert "secret" not in str(raised.value)


def test_workers_are_refused():
    with pytest.raises(config.ConfigError, match="set node_id"):
        load(QUORUMQ_WORKERS="2")


def test_only_nodes_on_one_machine_may_advertise_any_host():
    node = {"node_id": 1, "data_dir": "data", "advertise": "*:9400"}
    assert config.load(node | {"peers": "1=127.0.0.1:9500,2=[::1]:9501"}, {}).advertise == "*:9400"
    with pytest.raises(config.ConfigError, match="no address that others can reach"):
        config.load(node | {"peers": "1=127.0.0.1:9500,2=b:9500"}, {})
