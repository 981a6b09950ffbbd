"""Drives ActiveMQ's OpenWire client and Qpid JMS through `ClientServer` of tests/activemq.

The URLs have no `failover:`, so the clients never repeat a message.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple
from urllib.parse import urlencode

from jepsen.access import ClientAccess
from jepsen.checkers.destinations import COMMIT
from jepsen.clients import amqp
from jepsen.clients.destinations import TIMEOUT_S, InboxMessage, LinkFailed, LinkOptions, bounded
from jepsen.hosts import CLIENTS, CannotRun, Hosts
from jepsen.installation import REPOSITORY, run_tool
from jepsen.security import USER

_SUITE = REPOSITORY / "tests" / "activemq"
_BUILD = "build/deployments"
_JAVA_OPTIONS = (
    "-Xmx300m",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-Djdk.net.hosts.file=/etc/hosts",  # The clients' network has no name server.
    f"--class-path={_SUITE / _BUILD}/classes:{_SUITE / _BUILD}/jars/*",
)
_SESSION_TRANSACTED, _CLIENT_ACKNOWLEDGE = 0, 2
# The JVM completes an abandoned attempt, so on a busy machine early retries would pile up.
_CONNECT_TIMEOUT_S = 30.0
_CLOSE_TIMEOUT_MS = 1_000
_TRUST_STORE_PASSWORD = "public"  # The store holds only a certificate.


class JmsLibrary(NamedTuple):
    """The parts of a connection URL that depend on the library."""

    scheme: str
    tls_scheme: str
    port: int
    options: Mapping[str, object]

    def url(self, host: str, access: ClientAccess, link: LinkOptions) -> str:
        options = dict(self.options)
        options["jms.prefetchPolicy.all"] = link.prefetch
        options["jms.closeTimeout"] = _CLOSE_TIMEOUT_MS
        if link.client_id:
            options["jms.clientID"] = link.client_id
        scheme = self.scheme if access.ca_file is None else self.tls_scheme
        return f"{scheme}://{host}:{self.port}?{urlencode(options)}"


ACTIVEMQ_CLIENT = JmsLibrary(
    "tcp",
    "ssl",
    61616,
    {
        "jms.sendAcksAsync": "false",
        # The client would otherwise dead-letter a message that is rolled back often.
        "jms.redeliveryPolicy.maximumRedeliveries": -1,
        "jms.redeliveryPolicy.initialRedeliveryDelay": 0,
        "jms.redeliveryPolicy.redeliveryDelay": 0,
    },
)
QPID_JMS = JmsLibrary("amqp", "amqps", amqp.PORT, {"jms.receiveLocalOnly": "true"})


class JmsLink:
    """A `DestinationLink` with one session, which acknowledges all that it has received at once."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, options: LinkOptions
    ) -> None:
        self._reader, self._writer = reader, writer
        self._options = options
        self._indexes = count()
        self.timeout_s: float | None = TIMEOUT_S  # None leaves only the library's timeouts.

    async def connect(self, url: str, token: str | None) -> None:
        mode = _SESSION_TRANSACTED if self._options.is_transacted else _CLIENT_ACKNOWLEDGE
        await self._call("connect", url=url, mode=mode, user=token and USER, password=token)

    async def subscribe(self, address: str) -> None:
        await self._call("subscribe", destination=address, durable=self._options.client_id or None)

    async def messages(self, within_s: float) -> list[InboxMessage]:
        ends_at = monotonic() + within_s
        messages = []
        while (left_ms := int((ends_at - monotonic()) * 1000)) > 0:
            messages += await self.receive(left_ms)
        return messages

    async def receive(self, timeout_ms: int) -> list[InboxMessage]:
        """Returns at most one message."""
        return [
            InboxMessage(fields.get("text", ""), fields["redelivered"], str(next(self._indexes)))
            for fields in await self._call("receive", timeoutMs=timeout_ms)
        ]

    async def cancel(self) -> None:
        await self._call("cancel")

    async def write(
        self, sends: Sequence[tuple[str, int]], acks: Sequence[InboxMessage], ending: str | None
    ) -> None:
        for address, value in sends:
            await self._call("publish", destination=address, content={"body": str(value)})
        if ending:
            await self._call("commit" if ending == COMMIT else "undo")
        elif acks:
            await self._call("acknowledge", index=int(acks[-1].ack_id))
            # While ActiveMQ's client disposes of a failed session, it may acknowledge nothing.
            await self._call("check")

    async def _call(self, call: str, **fields: object) -> list[dict[str, Any]]:
        self._writer.write(json.dumps({"call": call, **fields}).encode() + b"\n")
        async with bounded(_CONNECT_TIMEOUT_S if call == "connect" else self.timeout_s):
            response = json.loads(await self._reader.readuntil())
        if "error" in response:
            raise LinkFailed(response["error"])
        return list(response["messages"])


class JmsClients:
    """A JVM that holds the connections of one workload."""

    def __init__(self, hosts: Hosts, ca_file: Path | None, log_path: Path) -> None:
        trust = [] if ca_file is None else _trust_options(ca_file)
        with log_path.open("ab") as log:
            self._process = subprocess.Popen(
                hosts.command(CLIENTS, "java", *_JAVA_OPTIONS, *trust, "ClientServer"),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,  # Ctrl-C is for the run, which then ends its clients
            )
        assert self._process.stdout is not None
        port = self._process.stdout.readline()
        if not port:
            raise CannotRun(f"the JMS clients did not start; see {log_path}")
        self._port = int(port)

    @asynccontextmanager
    async def link(
        self, library: JmsLibrary, host: str, access: ClientAccess, options: LinkOptions
    ) -> AsyncIterator[JmsLink]:
        """At the end, the JVM closes the connection as soon as its last call has returned."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            link = JmsLink(reader, writer, options)
            await link.connect(library.url(host, access, options), access.token)
            yield link
        finally:
            writer.close()

    def close(self) -> None:
        with self._process:
            self._process.kill()


def build_clients() -> None:
    """Needs Java and Maven, and at first a network."""
    run_tool("make", "--silent", "-C", _SUITE, f"{_BUILD}/classes/.compiled")


def _trust_options(ca_file: Path) -> list[str]:
    """Qpid JMS opens the store for each connection, which is slow with PKCS #12."""
    store = ca_file.with_suffix(".jks")
    if not store.exists():
        destination = ("-keystore", store, "-storetype", "JKS", "-storepass", _TRUST_STORE_PASSWORD)
        run_tool("keytool", "-importcert", "-noprompt", "-file", ca_file, *destination)
    return [
        f"-Djavax.net.ssl.trustStore={store}",
        f"-Djavax.net.ssl.trustStorePassword={_TRUST_STORE_PASSWORD}",
    ]
