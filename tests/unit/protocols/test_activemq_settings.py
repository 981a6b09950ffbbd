"""Checks the settings and development ports of the OpenWire and STOMP listeners."""

import pytest

from node.base import config
from node.base.tls.exposure import exposure_warnings
from node.cli.nodes.dev_directory import (
    DEFAULT_PORT,
    NODES_MAX,
    OPTIONAL_PORT_OFFSETS,
    DevLayout,
    resolve_layout,
    save_layout,
)


def load(file=None, **settings):
    return config.load({"node_id": 1, "data_dir": "data", **settings}, {}, file)


@pytest.mark.parametrize("name", config.ACTIVEMQ_LISTENERS)
def test_each_listener_is_enabled_advertised_and_checked_alone(name):
    setting = f"{name}_listen"
    node = load(advertise="mq:9400", **{setting: "0.0.0.0:61000"})
    assert node.protocol_endpoints == {name: "mq:61000"}
    assert [f"({setting})" in warning for warning in exposure_warnings(node)] == [True, True]
    with pytest.raises(config.ConfigError, match=f"{setting}: .* the same port as listen"):
        load(**{setting: "127.0.0.1:9400"})


def test_origins_are_kept_as_browsers_send_them(tmp_path):
    (file := tmp_path / "node.toml").write_text(
        '[stomp]\nwebsocket_origins = ["HTTPS://App.example:443/", "http://*.example:80",'
        ' "http://[::1]:8080", "https://a.example:80"]'
    )
    assert load(file).stomp_websocket_origins == (
        "https://app.example",
        "http://*.example",
        "http://[::1]:8080",
        "https://a.example:80",
    )


@pytest.mark.parametrize("origin", ["app.example", "https://a.example/b", "https://*", "null"])
def test_what_is_no_origin_is_refused(origin):
    with pytest.raises(config.ConfigError, match="is not an origin"):
        load(stomp_websocket_origins=origin)


def test_all_origins_need_authentication():
    assert load(stomp_websocket_origins="*", auth_mode="required").stomp_websocket_origins == ("*",)
    with pytest.raises(config.ConfigError, match="needs auth_mode=required"):
        load(stomp_websocket_origins="*")


@pytest.mark.parametrize("port", [DEFAULT_PORT, 20_000])
def test_the_ports_of_a_development_cluster_differ(port):
    layout = DevLayout(NODES_MAX, port)
    ports = [p for node_id in layout.node_ids for p in layout.ports(node_id).values()]
    ports += [layout.optional_port(s, n) for s in OPTIONAL_PORT_OFFSETS for n in layout.node_ids]
    assert len(ports) == len(set(ports))


def test_a_development_cluster_keeps_the_listeners(tmp_path):
    others = {"secure": False, "kafka": False, "amqp": False}
    save_layout(tmp_path, resolve_layout(tmp_path, None, None, **others, activemq=True))
    assert resolve_layout(tmp_path, None, None, **others).activemq
