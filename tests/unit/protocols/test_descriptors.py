"""Checks how the ports of a node divide its file descriptors."""

from pathlib import Path

import pytest

from node.base.config import NodeConfig
from node.protocols.connection.descriptors import client_connections_max, listener_connections_max
from node.server.listeners import _LISTENERS

_CONFIG = NodeConfig(node_id=1, data_dir=Path("unused"))
DEFAULTS = {name: getattr(_CONFIG, f"{name}_connections_max") for name in _LISTENERS}


def test_ports_get_equal_shares_of_a_low_limit(caplog):
    admitted = listener_connections_max(20_000, DEFAULTS)
    grpc = client_connections_max(20_000, 0, taken=sum(admitted.values()))
    assert admitted.pop("http") == DEFAULTS["http"]
    assert {*admitted.values(), grpc} == {1_647, 1_648}
    assert "MQTT connections" in caplog.text
    assert "HTTP" not in caplog.text


def test_a_node_without_mqtt_keeps_the_limits_of_earlier_releases():
    configured = dict.fromkeys(("sqs", "kafka", "amqp", "redis"), 4_096)
    assert listener_connections_max(20_000, configured) == configured | {"redis": 2_606}


@pytest.mark.parametrize("open_files", [48_000, 65_536])
def test_the_large_default_of_mqtt_takes_nothing_from_other_ports(open_files):
    admitted = listener_connections_max(open_files, DEFAULTS)
    assert admitted == DEFAULTS | {"mqtt": admitted["mqtt"]}
    assert admitted["mqtt"] >= 4_096


def test_a_high_limit_gives_every_port_its_maximum(caplog):
    assert listener_connections_max(1 << 17, DEFAULTS) == DEFAULTS
    assert not caplog.text
