"""Runs the manual's nginx configuration in front of nodes that require TLS and logins."""

import re
import ssl
from urllib.parse import urlsplit

import aiohttp

from node.base.tls.directory import LOOPBACK_HOSTS, TlsDirectory
from node.local_cluster import LocalCluster
from node.local_node import free_ports
from tests.operations.nginx import serving
from tests.tidy.source import ROOT

HOST = "mq.example.com"


def example(cluster, public, port):
    """Returns the configuration with the addresses and files of this test."""
    page = (ROOT / "docs/operate/console.md").read_text()
    (text,) = re.findall(r"```nginx\n(.*?)```", page, re.DOTALL)
    certificate, key = public.node_files(1)
    own = {"443": f"127.0.0.1:{port}", "/etc/nginx/ca.pem": cluster.tls.ca_file}
    own |= {"/etc/nginx/mq.pem": certificate, "/etc/nginx/mq.key": key}
    for number, node in cluster.nodes.items():
        own[f"node-{number}.example:9480"] = urlsplit(node.http_url).netloc
    for printed, replacement in own.items():
        assert f" {printed}" in text
        text = text.replace(f" {printed}", f" {replacement}")
    return text


async def test_a_console_session_works_through_the_example(tmp_path):
    public = TlsDirectory(tmp_path)
    public.initialize({1: [HOST]})
    (port,) = free_ports(1)
    cluster = LocalCluster(secure=True, http=True)
    for node_id in cluster.nodes:
        cluster.tls.renew_node(node_id, [*LOOPBACK_HOSTS, HOST])
    headers = {"Host": f"{HOST}:{port}", "Origin": f"https://{HOST}:{port}"}
    tls = {"ssl": ssl.create_default_context(cafile=public.ca_file), "server_hostname": HOST}

    async def request(method, path, **options):
        url = f"https://127.0.0.1:{port}/mq/{path}"
        async with session.request(method, url, headers=headers, **tls, **options) as response:
            await response.read()
            return response

    async with cluster, serving(example(cluster, public, port)), aiohttp.ClientSession() as session:
        assert "<!doctype html>" in (await (await request("GET", "")).text()).lower()
        assert (await request("POST", "api/v1/admin/ListTopics", json={})).status == 401
        token = cluster.tls.root_token_file.read_text().strip()
        login = await request("POST", "api/v1/session", json={"token": token})
        assert login.status == 200, await login.text()
        assert "Secure" in login.headers["Set-Cookie"]
        headers["Cookie"] = login.headers["Set-Cookie"].partition(";")[0]
        for _ in range(
            2 * len(cluster.nodes)
        ):  # nginx resumes its TLS sessions in the second round.
            assert (await request("POST", "api/v1/admin/ListTopics", json={})).status == 200
