"""Checks the settings of the SQS listener, its share of descriptors and its cost when disabled."""

import subprocess
import sys

import pytest

from node.base import config
from node.base.tls.exposure import exposure_warnings, host_warnings
from node.protocols.connection.descriptors import client_connections_max
from node.server.listeners import OptionalListeners


def load(file=None, **settings):
    return config.load({"node_id": 1, "data_dir": "data", **settings}, {}, file)


def test_the_listener_is_off_by_default_and_advertises_a_reachable_address():
    assert load().protocol_endpoints == {}
    assert load(sqs_advertise="mq:1").protocol_endpoints == {}
    assert load(sqs_listen="[::1]:9460").protocol_endpoints == {"sqs": "[::1]:9460"}
    for everywhere in ("0.0.0.0:9460", "[::]:9460", ":9460"):
        assert load(sqs_listen=everywhere, advertise="mq:9400").sqs_advertise == "mq:9460"
    assert load(sqs_listen=":9460", sqs_advertise="lb:443").protocol_endpoints == {"sqs": "lb:443"}


def test_the_settings_can_be_a_table(tmp_path):
    (file := tmp_path / "node.toml").write_text(
        '[sqs]\naccount = 111122223333\nregion = "eu-west-1"'
    )
    assert (load(file).sqs_account, load(file).sqs_region) == ("111122223333", "eu-west-1")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("sqs_listen", "0.0.0.0:9400"),
        ("sqs_advertise", "0.0.0.0:9460"),
        ("sqs_account", "12345"),
        ("sqs_region", "us:east"),
        ("sqs_connections_max", 0),
    ],
)
def test_a_bad_setting_is_named(name, value):
    with pytest.raises(config.ConfigError, match=f"^{name}: "):
        load(**{"sqs_listen": "127.0.0.1:9460", name: value})


def test_an_exposed_listener_is_warned_about():
    assert list(exposure_warnings(load(sqs_listen="127.0.0.1:9460"))) == []
    exposed = load(sqs_listen="0.0.0.0:9460", sqs_advertise="lb:443")
    plaintext, anonymous = exposure_warnings(exposed)
    assert "(sqs_listen) accepts plaintext" in plaintext
    assert "(sqs_listen) accepts clients without credentials" in anonymous
    (wrong_name,) = host_warnings(exposed, ["127.0.0.1"])
    assert "not valid for lb, the host in `sqs_advertise`" in wrong_name


@pytest.mark.parametrize("open_files", [1_024, 4_096, 1 << 20])
def test_all_listeners_share_the_clients_descriptors(open_files):
    http = OptionalListeners(load(http_listen=":9480"), open_files).connections_max
    both = OptionalListeners(load(http_listen=":9480", sqs_listen=":9460"), open_files)
    grpc = client_connections_max(open_files, 0, taken=both.connections_max)
    assert 0 < both.connections_max - http <= grpc
    assert both.connections_max + grpc == client_connections_max(open_files, 0)
    assert both.connections_max - http > 1_000 or open_files < 4_096


@pytest.mark.longer
def test_a_running_node_has_not_imported_a_disabled_protocol(tmp_path):
    code = """if True:
        import asyncio, sys
        import node.cli.nodes.dev, node.cli.root
        from node.base import config
        from node import local_node
        from node.server import node as server

        async def main():
            client, peer = (f"127.0.0.1:{port}" for port in local_node.free_ports(2))
            flags = {"node_id": 1, "data_dir": sys.argv[1], "listen": client, "peer_listen": peer}
            running = server.Node(config.load(flags, {}))
            await running.start()
            assert not running.failure.done()
            await running.stop()

        asyncio.run(main())
        unwanted = ("node.protocols.sqs", "aiohttp", "botocore")
        print([name for name in sys.modules if name.startswith(unwanted)])
    """
    assert subprocess.check_output([sys.executable, "-c", code, tmp_path], text=True) == "[]\n"
