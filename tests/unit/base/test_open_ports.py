"""Checks which settings let a node listen beyond loopback."""

import pytest

from node.base import config
from node.base.config.open_ports import check_open_ports, metrics_need_login
from node.cli import root

NODE = {"node_id": 1, "data_dir": "data", "advertise": "a:1", "peer_advertise": "a:2"}
TLS = {"tls_cert_file": "node.pem", "tls_key_file": "node.key"}
LISTENERS = [one.name for one in config.SETTINGS if one.name.endswith("_listen")]


def check(**settings):
    node = config.load(NODE | settings, {})
    check_open_ports(node, has_auth_mode="auth_mode" in settings, choices="Choose")


def listening(setting, host):
    if setting == "kafka_extra_listen":
        return {"kafka_listen": "127.0.0.1:7001", setting: f"other={host}:7000"}
    return {setting: f"{host}:7000"}


@pytest.mark.parametrize("setting", LISTENERS)
def test_every_port_beyond_loopback_needs_an_auth_mode(setting):
    for host in ("127.0.0.1", "127.0.0.2", "[::1]", "localhost"):
        check(**listening(setting, host))
    for host in ("0.0.0.0", "[::]", "*", "", "192.0.2.1", "mq.example"):
        with pytest.raises(config.ConfigError, match=rf"auth_mode: .*\({setting}\).*Choose"):
            check(**listening(setting, host), auth_root_token_file="root.token")
        for mode in ("disabled", "permissive", "required"):
            check(**listening(setting, host), **TLS, auth_mode=mode)


@pytest.mark.parametrize(
    "tls", [{}, TLS | {"tls_mode": "allowed"}, TLS | {"tls_mode": "preferred"}]
)
def test_logins_need_a_peer_port_that_authenticates_nodes(tls):
    with pytest.raises(config.ConfigError, match=r"tls_mode=required.*ALLOW_PLAINTEXT_PEERS=true"):
        check(auth_mode="required", peer_listen="0.0.0.0:7000", **tls)
    check(auth_mode="required", peer_listen="0.0.0.0:7000", auth_allow_plaintext_peers=True, **tls)
    check(auth_mode="required", listen="0.0.0.0:7000", **tls)
    check(auth_mode="permissive", peer_listen="0.0.0.0:7000", **tls)


def test_metrics_need_a_login_only_beyond_loopback_and_if_logins_are_required():
    for mode in ("disabled", "permissive", "required"):
        for host in ("127.0.0.1", "0.0.0.0"):
            node = config.load(NODE | {"auth_mode": mode, "metrics_listen": f"{host}:7000"}, {})
            assert metrics_need_login(node) == ((mode, host) == ("required", "0.0.0.0"))


@pytest.mark.parametrize(
    ("arguments", "choices"),
    [
        (["serve", "--standalone"], ["QUORUMQ_DEFAULT_USER and", "QUORUMQ_AUTH_MODE=disabled"]),
        (["serve", "--standalone"], ["instead of RABBITMQ_DEFAULT_PASS, use QUORUMQ_DEFAULT_PASS"]),
        (
            ["serve", "--node-id=1", "--workers=2", "--amqp-listen=0.0.0.0:7000"],
            ["auth_mode=required", "auth_mode=disabled"],
        ),
        (["dev", "--host=0.0.0.0"], ["--secure", "--set auth_mode=disabled"]),
    ],
)
def test_a_refused_start_names_both_choices_and_writes_nothing(
    arguments, choices, tmp_path, capsys, monkeypatch
):
    monkeypatch.setenv("RABBITMQ_DEFAULT_PASS", "an-example-password")
    monkeypatch.setenv("QUORUMQ_AUTH_MODE", "")
    monkeypatch.setattr("node.cli.framework.signals.ignore_sighup", lambda: None)
    assert root.run([*arguments, f"--data-dir={tmp_path}"]) == 2
    error = capsys.readouterr().err
    assert [choice for choice in choices if choice not in error] == []
    assert "an-example-password" not in error
    assert list(tmp_path.iterdir()) == []
