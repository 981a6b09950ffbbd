"""Checks when `quorumq serve --standalone` runs a standalone node, and with which settings."""

import re

import pytest

from node.base import config
from node.base.tls.exposure import host_warnings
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
    assert set(endpoints) == {f"0.0.0.0:{port}" for port in exposed.split() if port != "9500"}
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


def test_workers_are_refused():
    with pytest.raises(config.ConfigError, match="set node_id"):
        load(QUORUMQ_WORKERS="2")


def test_only_nodes_on_one_machine_may_advertise_any_host():
    node = {"node_id": 1, "data_dir": "data", "advertise": "*:9400"}
    assert config.load(node | {"peers": "1=127.0.0.1:9500,2=[::1]:9501"}, {}).advertise == "*:9400"
    with pytest.raises(config.ConfigError, match="no address that others can reach"):
        config.load(node | {"peers": "1=127.0.0.1:9500,2=b:9500"}, {})
