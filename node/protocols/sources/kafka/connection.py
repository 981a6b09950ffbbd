"""Connects and logs in to the brokers of a Kafka source.

The client libraries hide what a mirror needs, such as topic ids, leader epochs and undecoded
batches. Requests are therefore sent directly, with the message classes that the listener uses.
"""

from __future__ import annotations

import asyncio
import math
import re
import struct
from collections.abc import Iterable
from functools import partial
from typing import Any

from kafka.errors import for_code
from kafka.net.sasl.scram import ScramClient
from kafka.protocol import admin, consumer, metadata, sasl

from node.api.mirrors.sources import MirrorRun, SourceError
from node.base.rpc.errors import bad_request
from node.base.tls.mirror_login import exposure
from node.protocols.kafka.messages import shares

Address = tuple[str, int]

MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")
_ADDRESS = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]+))(?::([0-9]{1,5}))?")
_DEFAULT_PORT = 9092
_CLOSED_HINT = "; it may have stopped, or require TLS or a login"
_CLIENT_ID = "quorumq-mirror"
_CONNECT_TIMEOUT_S = 5.0
_ANSWER_TIMEOUT_S = 30.0
_FRAME_BYTES_MAX = 128 << 20
_READ_BYTES = 1 << 20
_QUICK_BYTES = 32 << 10  # A longer response is decoded in a thread, unless it is mostly records.
_HEAD = struct.Struct(">ii")  # a response's size and correlation id
_NO_VERSIONS = (0, -1)  # an empty range
_ANY_VERSION = 1_000  # above every real one
_RENEWAL_FRACTION = 0.8  # of a login's lifetime, after which the connection is opened again
# For each request: its response, and the versions that the driver can use. Kafka 2.6 has all but
# the last two.
_APIS = {
    metadata.ApiVersionsRequest: (metadata.ApiVersionsResponse, 0, 0),
    metadata.MetadataRequest: (metadata.MetadataResponse, 7, 12),
    metadata.FindCoordinatorRequest: (metadata.FindCoordinatorResponse, 1, 3),
    sasl.SaslHandshakeRequest: (sasl.SaslHandshakeResponse, 1, 1),
    sasl.SaslAuthenticateRequest: (sasl.SaslAuthenticateResponse, 1, 1),
    consumer.FetchRequest: (consumer.FetchResponse, 10, 13),
    consumer.ListOffsetsRequest: (consumer.ListOffsetsResponse, 5, 7),
    consumer.OffsetFetchRequest: (consumer.OffsetFetchResponse, 7, 7),
    admin.DescribeConfigsRequest: (admin.DescribeConfigsResponse, 1, 2),
    admin.ListGroupsRequest: (admin.ListGroupsResponse, 4, 5),
    admin.ListConfigResourcesRequest: (admin.ListConfigResourcesResponse, 1, 1),
    shares.DescribeShareGroupOffsetsRequest: (shares.DescribeShareGroupOffsetsResponse, 0, 1),
}


def code_name(code: int) -> str:
    """Returns Kafka's name for an error code."""
    return str(getattr(for_code(code), "message", None) or f"error {code}")


class Login:
    """Holds a mirror's validated settings for connections. Raises RequestRefused."""

    def __init__(self, run: MirrorRun) -> None:
        config = run.config
        _, _, addresses = config.source.partition("://")
        self.bootstrap = [_address(address) for address in addresses.rstrip("/").split(",")]
        self.tls = run.ssl_context()
        self.may_connect = run.may_connect
        self.user = config.user
        self.password = run.secrets.password
        self.token = run.secrets.token
        default = ""
        if self.token:
            default = "OAUTHBEARER"
        elif self.user:  # Without TLS, PLAIN would show the password to the network.
            default = "PLAIN" if config.tls else "SCRAM-SHA-256"
        self.mechanism = config.options.get("sasl_mechanism", default).upper()
        if self.mechanism not in ("", *MECHANISMS):
            text = f"sasl_mechanism must be one of {', '.join(MECHANISMS)}"
            raise bad_request("config.options", text)
        if self.mechanism == "OAUTHBEARER" and not self.token:
            raise bad_request("secrets.token", "is required for OAUTHBEARER")
        if self.mechanism not in ("", "OAUTHBEARER") and not (self.user and self.password):
            raise bad_request("config.user", f"and a password are required for {self.mechanism}")


class BrokerConnection:
    """Sends one request at a time to one broker, and connects again after any failure."""

    def __init__(self, login: Login, address: Address) -> None:
        self.address = address
        self._login = login
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._versions: dict[int, tuple[int, int]] = {}  # the broker's range, by API key
        self._renew_at = math.inf  # The broker closes a connection whose login has expired.
        self._correlation_id = 0
        self._lock = asyncio.Lock()

    def close(self) -> None:
        if self._streams is not None:
            _, writer = self._streams
            writer.transport.abort()
            self._streams = None

    def serves(self, kind: Any, version: int) -> bool:
        """Returns whether the broker has offered a request in this or a later version."""
        _, broker_max = self._versions.get(kind.API_KEY, _NO_VERSIONS)
        return broker_max >= version

    async def ask(self, request: Any, version_max: int = _ANY_VERSION) -> Any:
        """Returns the response. Raises SourceError."""
        async with self._lock:
            try:
                return await self._ask(request, version_max)
            except (SourceError, OSError, EOFError) as error:
                host, port = self.address
                raise SourceError(f"broker {host}:{port}: {self._explain(error)}") from error

    def _explain(self, error: Exception) -> str:
        if isinstance(error, TimeoutError):
            return "it did not answer in time"
        if isinstance(error, EOFError | ConnectionResetError):
            has_tls_and_login = self._login.tls and self._login.mechanism
            return "it closed the connection" + ("" if has_tls_and_login else _CLOSED_HINT)
        return str(error)

    async def _ask(self, request: Any, version_max: int) -> Any:
        try:
            if self._streams is None or asyncio.get_running_loop().time() > self._renew_at:
                self.close()
                async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                    await self._connect()
            async with asyncio.timeout(_ANSWER_TIMEOUT_S):
                return await self._exchange(request, version_max)
        except BaseException:
            self.close()
            raise

    async def _connect(self) -> None:
        host, port = self.address
        endpoint = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        if not self._login.may_connect(endpoint):  # A broker can advertise any address.
            raise SourceError(exposure(endpoint))
        # Every broker serves version 0 of the request that lists its versions.
        self._versions[metadata.ApiVersionsRequest.API_KEY] = (0, 0)
        self._renew_at = math.inf
        self._streams = await asyncio.open_connection(
            *self.address, ssl=self._login.tls, limit=_READ_BYTES
        )
        served = (await self._exchange(metadata.ApiVersionsRequest())).api_keys
        self._versions = {api.api_key: (api.min_version, api.max_version) for api in served}
        if self._login.mechanism:
            await self._log_in(self._login)

    async def _log_in(self, login: Login) -> None:
        offer = await self._exchange(sasl.SaslHandshakeRequest(mechanism=login.mechanism))
        if offer.error_code:
            offered = ", ".join(offer.mechanisms) or "no login"
            raise SourceError(f"it offers {offered}, not the sasl_mechanism {login.mechanism}")
        if login.mechanism == "PLAIN":
            await self._authenticate(f"\0{login.user}\0{login.password}".encode())
        elif login.mechanism == "OAUTHBEARER":
            # The format is that of RFC 7628, in which only a refusal has a non-empty answer.
            if await self._authenticate(f"n,,\1auth=Bearer {login.token}\1\1".encode()):
                raise SourceError("it refused the token")
        else:
            user = login.user.replace("=", "=3D").replace(",", "=2C")
            scram = ScramClient(user, login.password, login.mechanism)
            try:
                challenge = await self._authenticate(scram.first_message())
                await asyncio.to_thread(scram.process_server_first_message, challenge)
                scram.process_server_final_message(await self._authenticate(scram.final_message()))
            except (ValueError, KeyError) as error:
                raise SourceError("it did not prove that it knows the password") from error

    async def _authenticate(self, data: bytes) -> bytes:
        response = await self._exchange(sasl.SaslAuthenticateRequest(auth_bytes=data))
        if response.error_code:
            raise SourceError(f"it refused the login with {self._login.mechanism}")
        if lifetime_ms := response.session_lifetime_ms:
            renewal_s = _RENEWAL_FRACTION * lifetime_ms / 1000
            self._renew_at = asyncio.get_running_loop().time() + renewal_s
        return bytes(response.auth_bytes)

    async def _exchange(self, request: Any, version_max: int = _ANY_VERSION) -> Any:
        """Sends a request in the highest version that both sides know, and reads its response."""
        assert self._streams is not None
        reader, writer = self._streams
        response_class, own_min, own_max = _APIS[type(request)]
        broker_min, broker_max = self._versions.get(request.API_KEY, _NO_VERSIONS)
        version = max(own_min, min(own_max, broker_max, version_max))
        request.API_VERSION = version
        if not broker_min <= version <= broker_max:
            raise SourceError(f"it lacks version {version} of {request.name}; Kafka 2.6 has it")
        self._correlation_id = (self._correlation_id + 1) % 2**31
        request.with_header(self._correlation_id, _CLIENT_ID)
        writer.write(request.encode(header=True, framed=True))
        size, correlation_id = _HEAD.unpack(await reader.readexactly(_HEAD.size))
        if correlation_id != self._correlation_id or not 4 < size <= _FRAME_BYTES_MAX:
            raise SourceError("its answer is not Kafka's protocol; does it require TLS?")
        body = memoryview(await reader.readexactly(size - 4))  # The size counts the correlation id.
        # No response header has tagged fields, so their count is one byte.
        header_bytes = 1 if response_class.flexible_version_q(version) else 0
        decode = partial(response_class.decode, body[header_bytes:], version=version)
        try:
            is_quick = size < _QUICK_BYTES or response_class is consumer.FetchResponse
            return decode() if is_quick else await asyncio.to_thread(decode)
        except (struct.error, IndexError, ValueError) as error:
            raise SourceError(f"its answer to {request.name} cannot be decoded") from error


class Brokers:
    """Keeps one connection to each broker for short requests. `addresses` are by node id."""

    def __init__(self, run: MirrorRun) -> None:
        self.login = Login(run)
        self.addresses: dict[int, Address] = {}
        self._connections: dict[Address, BrokerConnection] = {}
        self._preferred = self.login.bootstrap[0]

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def at(self, address: Address) -> BrokerConnection:
        if address not in self._connections:
            self._connections[address] = BrokerConnection(self.login, address)
        return self._connections[address]

    def node(self, node_id: int) -> BrokerConnection:
        if node_id not in self.addresses:
            raise SourceError("the partition has no leader at the source")
        return self.at(self.addresses[node_id])

    def serves(self, kind: Any, version: int) -> bool:
        """Returns whether the broker that answered `ask_any` last offers this version."""
        return self.at(self._preferred).serves(kind, version)

    async def describe_configs(self, resource_type: int, names: Iterable[str]) -> Any:
        """Returns the result of DescribeConfigs for each of the topics or groups."""
        resource = admin.DescribeConfigsRequest.DescribeConfigsResource
        named = partial(resource, resource_type=resource_type, configuration_keys=None)
        request = admin.DescribeConfigsRequest(resources=[named(resource_name=n) for n in names])
        return (await self.ask_any(request)).results

    async def ask_any(self, request: Any) -> Any:
        """Asks the first broker that answers. It prefers the one that answered last, whose view of
        the cluster never moves backward."""
        failures = []
        known = self._preferred, *self.addresses.values(), *self.login.bootstrap
        for address in dict.fromkeys(known):
            try:
                response = await self.at(address).ask(request)
            except SourceError as error:
                failures.append(error)
            else:
                self._preferred = address
                return response
        raise failures[0]


def _address(text: str) -> Address:
    match = _ADDRESS.fullmatch(text)
    if match is None or not 0 < (port := int(match[3] or _DEFAULT_PORT)) < 65_536:
        raise bad_request("config.source", "must have the form kafka://HOST:PORT[,HOST:PORT...]")
    return match[1] or match[2], port
