"""Checks the HTTP port of a real node with slow clients, large requests and changing TLS files."""

import asyncio
import contextlib
import json
import ssl

import pytest

from cluster.addresses import port_of
from node.local_cluster import LocalCluster
from tests.integration.http_client import HttpCaller, post_head, raw_connection
from tests.integration.metrics import metrics
from tests.integration.test_http_api import after, until_calls
from tests.integration.watching import until_none


async def until_closed(reader, writer):
    with contextlib.suppress(ConnectionError), contextlib.closing(writer):
        assert await reader.read() == b""


async def test_idle_connections_make_room_and_long_polls_stay():
    async with LocalCluster(1, http=True, settings={"http_connections_max": 4}) as cluster:
        node = cluster.nodes[1]
        http = HttpCaller(node)
        pull = await http.create_queue("jobs")

        async def crowd_and_produce():
            await until_calls(node, 1)
            idle = [await raw_connection(node, b"GET / HT") for _ in range(20)]
            for connection in idle[:17]:
                await until_closed(*connection)
            assert (await metrics(node))["quorumq_http_connections"] == 4
            await http.call("topics/jobs/records", records=[{"value": "job"}])
            for _, writer in idle[17:]:
                writer.close()

        polled, _ = await asyncio.gather(http.call(pull, wait_ms=60_000), crowd_and_produce())
        assert [record["value"] for record in polled["records"]] == ["job"]


async def test_slow_clients_are_disconnected_and_their_records_return():
    async with LocalCluster(1, http=True, settings={"http_idle_ms": 3_000}) as cluster:
        node = cluster.nodes[1]
        http = HttpCaller(node)
        pull = await http.create_queue("jobs")
        starts = (b"", b"GET / HTTP/1.1\r\nHost: local", post_head("settle", 100) + b"{")
        slow = [await raw_connection(node, start) for start in starts]
        assert (await http.call(pull, wait_ms=3_500))["records"] == []  # Waiting is not idling.
        for connection in slow:
            await until_closed(*connection)

        # Escaped, these are 24 MB, which no socket buffer holds.
        for _ in range(4):
            await http.call("topics/jobs/records", records=[{"value": "\0" * 1_000_000}])
        options = {"max_records": 4, "max_bytes": 4 << 20, "lease_ms": 3_600_000}
        body = json.dumps(options).encode()
        reader, writer = await raw_connection(node, post_head(pull, len(body)) + body)
        assert b"200" in await reader.readline()
        counts = []
        while len(counts) < 4:
            records = (await http.call(pull, wait_ms=30_000, encoding="base64"))["records"]
            counts += [(one["delivery_count"], one["failed_attempts"]) for one in records[:1]]
            assert records
        assert counts == [(2, 0)] * 4
        writer.close()
        assert '"level": "error"' not in node.log_path.read_text()


@pytest.mark.exhaustive
async def test_a_topic_with_the_most_partitions_is_paged():
    async with LocalCluster(1, http=True) as cluster:
        http = HttpCaller(cluster.nodes[1], {"Quorumq-Timeout-Ms": "60000"})
        await http.call("admin/CreateTopic", name="wide", config={"partitions": 1_000})
        for first in (0, 1_000):
            records = [{"key": str(n), "value": str(n)} for n in range(first, first + 1_000)]
            await http.call("topics/wide/records", records=records)
        seen, query, more = [], "", True
        while more:
            page = (await http.get(f"topics/wide/records?max_records=700&{query}")).body
            seen += [int(record["value"]) for record in page["records"]]
            query, more = after(page), page["more"]
        assert sorted(seen) == list(range(2_000))


async def test_the_port_follows_tls_modes_and_renewed_certificates():
    settings = {"tls_mode": "preferred", "auth_mode": "permissive"}
    async with LocalCluster(1, http=True, secure=True, settings=settings) as cluster:
        node = cluster.nodes[1]
        tls = ssl.create_default_context(cafile=cluster.tls.ca_file)

        async def certificate():
            port = port_of(node.settings["http_listen"])
            _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
            with contextlib.closing(writer):
                return writer.get_extra_info("peercert")["serialNumber"]

        first = await certificate()
        cluster.tls.renew_node(1, ("127.0.0.1",))

        async def unchanged():
            return await certificate() == first

        await until_none(unchanged)
        assert (await HttpCaller(node).call("security/WhoAmI"))["principal"] == "anonymous"
        body = json.dumps({"token": cluster.tls.root_token_file.read_text()}).encode()
        for origin, is_secure in (("http://localhost", False), ("https://localhost", True)):
            head = post_head("session", len(body), f"Origin: {origin}", "Connection: close")
            reader, writer = await raw_connection(node, head + body)
            answer = await reader.read()
            writer.close()
            assert b"Set-Cookie: quorumq-session-" in answer
            assert (b"; Secure" in answer) == is_secure
