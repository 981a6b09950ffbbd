"""Checks what the image's health check asks. tests/operations runs it in containers."""

import asyncio

import pytest

from node.cli import healthcheck
from node.local_node import free_ports
from node.protocols.http.monitoring import MonitoringPort


def test_flags_override_variables_which_override_the_file(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text('peers = "a"\nzone = "a"\nlisten = "a"\n[tls]\ncert_file = "a"', "utf-8-sig")
    variables = [f"QUORUMQ_CONFIG={file}", "QUORUMQ_PEERS=", "QUORUMQ_ZONE=b", "QUORUMQ_LISTEN=b"]
    flags = ["serve", "--standalone", "--listen", "c", "--metrics-listen=d"]
    expected = {"peers": "a", "zone": "b", "listen": "c", "metrics_listen": "d"}
    expected["tls_cert_file"] = "a"
    assert expected.items() <= healthcheck._settings(flags, variables).items()


@pytest.mark.parametrize(("peers", "code"), [("", 1), ("1=a:9500", 1), ("1=a:9500,2=b:9500", 0)])
async def test_only_a_node_with_peers_is_healthy_before_it_is_ready(peers, code, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setenv("no_proxy", "")

    async def pages(path):
        return (200, b"ok") if path == "/healthz" else (503, b"not ready")

    (port,) = free_ports(1)
    settings = {"metrics_listen": f"[::]:{port}", "peers": peers}
    monitoring = MonitoringPort(pages, None)
    await monitoring.start(f"127.0.0.1:{port}")
    try:
        assert await asyncio.to_thread(healthcheck._probe, settings) == code
    finally:
        await monitoring.close()
