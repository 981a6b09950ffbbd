"""Asks a real slapd, an HTTP service and servers that misbehave, without a node."""

import asyncio
import ssl
from contextlib import asynccontextmanager, suppress

import pytest
import pytest_asyncio
import sansldap

from node.api.auth.credentials import Password
from node.api.auth.options import SecurityFileUnusable
from node.api.auth.providers.provider import LoginDenied, ProviderFailed
from node.local_node import free_ports
from tests.logins import user_service
from tests.logins.providers import log_in, provider_with
from tests.logins.slapd import ODD_NAME, PASSWORD, PEOPLE, running_slapd
from tests.public_ca import StandInCa

ALICE = ("ldap:alice", "group:ldap:staff", "group:ldap:writers")
CAROL_S_GROUPS = ("group:ldap:guests", "group:ldap:interns", "group:ldap:users")
BY_PATTERN = {"ldap_user_base": None, "ldap_user_dn": f"uid=${{username}},{PEOPLE}"}
ALONE = {"ldap_bind_dn": None, "ldap_bind_password_file": None}
WAYS = {"search": {}, "pattern": BY_PATTERN, "pattern without service account": BY_PATTERN | ALONE}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def slapd(tmp_path_factory):
    async with running_slapd(tmp_path_factory.mktemp("slapd")) as server:
        yield server


@asynccontextmanager
async def server_that(answer):
    """Yields the port of a server that calls `answer(reader, writer)` for each connection."""

    async def serve(reader, writer):
        with suppress(OSError):
            await answer(reader, writer)
        writer.close()

    (port,) = free_ports(1)
    async with await asyncio.start_server(serve, "127.0.0.1", port):
        yield port


def sends(data):
    async def answer(reader, writer):
        await reader.read(1)
        writer.write(data)
        await reader.read()

    return answer


def response(body, status="200 OK", headers=""):
    return f"HTTP/1.1 {status}\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode()


@pytest.mark.parametrize("way", WAYS)
async def test_an_account_gets_the_directory_s_name_and_its_nested_groups(slapd, way):
    settings = slapd.settings | WAYS[way]
    for spelling in ("alice", "ALICE", "ａlice"):
        assert await log_in(settings, spelling) == ALICE
    assert await log_in(settings, "bob") == ("ldap:bob",)
    assert await log_in(settings, ODD_NAME) == (f"ldap:{ODD_NAME}", "group:ldap:a,b")


@pytest.mark.parametrize("way", WAYS)
async def test_an_account_has_its_posix_groups_and_its_primary_group(slapd, way):
    assert await log_in(slapd.settings | WAYS[way], "CAROL") == ("ldap:carol", *CAROL_S_GROUPS)


async def test_posix_groups_list_the_uid_and_not_the_login_name(slapd):
    settings = slapd.settings | {"ldap_user_attribute": "cn"}
    assert await log_in(settings, "root") == ("ldap:root", *CAROL_S_GROUPS)


@pytest.mark.parametrize("way", WAYS)
async def test_a_name_cannot_widen_the_match_and_a_password_cannot_be_empty(slapd, way):
    settings = slapd.settings | WAYS[way]
    names = ("*", "al*", "alice)(uid=*", "*)(|(uid=*", "alice,ou=people", r"\61lice", "alice+cn=x")
    for name in (*names, f"alice,{PEOPLE}", "#04", "nobody", "twin", "first"):
        with pytest.raises(LoginDenied):
            await log_in(settings, name)
    for password in ("", "incorrect"):
        with pytest.raises(LoginDenied):
            await log_in(settings, "alice", password)
    with pytest.raises(LoginDenied, match="no readable entry"):
        await log_in(settings | {"ldap_user_filter": "(uid=bob)"})


@pytest.mark.parametrize("uses_starttls", [False, True])
async def test_the_directory_s_certificate_is_verified(slapd, tmp_path, uses_starttls):
    url = slapd.url if uses_starttls else slapd.ldaps_url
    settings = slapd.settings | {"ldap_servers": url, "ldap_starttls": uses_starttls}
    assert await log_in(settings) == ALICE
    other_authority = {"ldap_ca_file": StandInCa(tmp_path, "other").file}
    other_host = {"ldap_servers": url.replace("localhost", "127.0.0.1")}
    for change in (other_authority, other_host):
        with pytest.raises(ProviderFailed, match="the certificate is not trusted"):
            await log_in(settings | change)


async def test_a_mistake_in_the_settings_is_not_a_wrong_password(slapd, tmp_path):
    (tmp_path / "wrong").write_text("wrong")
    for change, problem in (
        ({"ldap_bind_password_file": tmp_path / "wrong"}, "service account failed"),
        ({"ldap_user_base": f"ou=typo,{PEOPLE}"}, "NO_SUCH_OBJECT"),
        ({"ldap_group_base": f"ou=typo,{PEOPLE}"}, "NO_SUCH_OBJECT"),
    ):
        with pytest.raises(ProviderFailed, match=problem):
            await log_in(slapd.settings | change)
    with pytest.raises(SecurityFileUnusable, match="ldap_user_filter"):
        provider_with(slapd.settings | {"ldap_user_filter": "(uid=a"})


async def test_the_next_server_answers_and_is_then_asked_first(slapd):
    asked = []

    async def garble(reader, writer):
        asked.append(await reader.read(1))
        writer.write(b"garbage" * 100)

    async with server_that(garble) as port:
        servers = f"ldap://127.0.0.1:{port},{slapd.ldaps_url}"
        provider = provider_with(slapd.settings | {"ldap_servers": servers})
        for _ in range(2):
            assert (await provider.log_in(Password("bob", PASSWORD), print)).name == "ldap:bob"
        await provider.probe()
    assert len(asked) == 1


@pytest.mark.parametrize("way", WAYS)
async def test_a_login_inherits_nothing_on_a_used_connection(slapd, way):
    provider = provider_with(slapd.settings | WAYS[way])
    await provider.log_in(Password("alice", PASSWORD), print)
    assert (await provider.log_in(Password("bob", PASSWORD), print)).groups == ()
    with pytest.raises(LoginDenied):
        await provider.log_in(Password("bob", "incorrect"), print)
    await provider.log_in(Password("alice", PASSWORD), print)
    await slapd.start()
    assert (await provider.log_in(Password("bob", PASSWORD), print)).name == "ldap:bob"


async def endless_entries(reader, writer):
    server = sansldap.LDAPServer()
    (bind,) = server.receive(await reader.read(4_096))
    server.bind_response(bind.message_id)
    writer.write(server.data_to_send())
    (search,) = server.receive(await reader.read(4_096))
    while True:
        server.search_result_entry(search.message_id, "cn=" + "x" * 4_000, [])
        writer.write(server.data_to_send())
        await writer.drain()
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        (sends(response("no")), "not valid LDAP"),
        (sends(b"\x30\x03\x02\x01\x01" * 2), "not valid LDAP|no answer"),
        (sends(b"\x30\x84\x7f\xff\xff\xff" + bytes(1 << 20)), "more than 262144 bytes"),
        (endless_entries, "more than 262144 bytes"),
        (lambda reader, _: reader.read(1), "closed the connection|reset"),
        (sends(b""), "no answer in time"),
    ],
)
async def test_a_directory_that_misbehaves_has_failed(slapd, answer, problem):
    timeout = {"auth_provider_timeout_ms": 100} if "no answer" in problem else {}
    async with server_that(answer) as port:
        with pytest.raises(ProviderFailed, match=problem):
            await log_in(slapd.settings | {"ldap_servers": f"ldap://127.0.0.1:{port}"} | timeout)


async def test_no_password_follows_a_refused_starttls(slapd):
    received = asyncio.get_running_loop().create_future()

    async def refuse(reader, writer):
        server = sansldap.LDAPServer()
        (request,) = server.receive(await reader.read(4_096))
        server.extended_response(
            request.message_id, result_code=sansldap.LDAPResultCode.PROTOCOL_ERROR
        )
        writer.write(server.data_to_send())
        received.set_result(await reader.read())

    async with server_that(refuse) as port:
        starttls = {"ldap_servers": f"ldap://127.0.0.1:{port}", "ldap_starttls": True}
        with pytest.raises(ProviderFailed, match="StartTLS was refused"):
            await log_in(slapd.settings | starttls)
        assert await received == b""


@pytest.mark.parametrize("method", ["get", "post"])
async def test_the_service_gets_rabbitmq_s_request(method):
    password = user_service.PASSWORD
    name = "x&username=carol*),"
    async with user_service.running_user_service() as service:
        settings = {"auth_http_user_path": service.url, "auth_http_method": method}
        found = await log_in(settings, "carol", password, "device 1")
        assert found == ("http:carol", "group:http:management", "group:http:writers")
        with pytest.raises(LoginDenied):
            await log_in(settings, name, password)
        await provider_with(settings).probe()
    of_mqtt = {"username": "carol", "password": password, "vhost": "/", "client_id": "device 1"}
    of_others = {"username": name, "password": password}
    assert service.requests == [(method.upper(), of_mqtt), (method.upper(), of_others)]


async def test_the_service_s_certificate_is_verified(tmp_path):
    authority = StandInCa(tmp_path, "service")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(*authority.issue("localhost"))
    async with user_service.running_user_service(tls) as service:
        settings = {"auth_http_user_path": service.url, "auth_http_ca_file": authority.file}
        other_authority = {"auth_http_ca_file": StandInCa(tmp_path, "other").file}
        other_host = {"auth_http_user_path": service.url.replace("localhost", "127.0.0.1")}
        for change in (other_authority, other_host):
            with pytest.raises(ProviderFailed, match="the certificate is not trusted"):
                await log_in(settings | change)
        assert not service.requests
        assert await log_in(settings, "dave", user_service.PASSWORD) == ("http:dave",)


async def test_the_node_can_authenticate_to_the_service(tmp_path):
    async def check(reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        writer.write(response("allow" if b"Authorization: Basic YTpi\r\n" in head else "deny"))
        await reader.read()

    (tmp_path / "credentials").write_text("a:b\n")
    async with server_that(check) as port:
        settings = {"auth_http_user_path": f"http://127.0.0.1:{port}/"}
        settings["auth_http_credentials_file"] = tmp_path / "credentials"
        assert await log_in(settings) == ("http:alice",)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (response("ALLOW  a\tb\n", "201 Created"), ("http:alice", "group:http:a", "group:http:b")),
        (response("Deny secret is wrong"), LoginDenied),
        (response("allow " + " ".join(map(str, range(201)))), LoginDenied),
        (response("allowed"), ProviderFailed),
        (response(""), ProviderFailed),
        (response("allow", "500 Error"), ProviderFailed),
        (response("deny", "403 Forbidden"), ProviderFailed),
        (response("allow", "307 Moved", "Location: /other\r\n"), ProviderFailed),
        (response("allow " + "x" * 100_000), ProviderFailed),
        (response("allow", headers=f"X: {'x' * 100_000}\r\n"), ProviderFailed),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nsecret\r\n", ProviderFailed),
        (b"\x00\xffsecret\r\n\r\n", ProviderFailed),
    ],
    ids=range(12),
)
async def test_only_rabbitmq_s_answers_count(answer, expected):
    async with server_that(sends(answer)) as port:
        settings = {"auth_http_user_path": f"http://127.0.0.1:{port}/", "auth_http_method": "get"}
        if isinstance(expected, tuple):
            assert await log_in(settings, password="secret") == expected
            return
        with pytest.raises(expected) as caught:
            await log_in(settings, password="secret")
        assert "secret" not in str(caught.value)


@pytest.mark.parametrize("answer", [b"", response("allow admins")[:-3]])
async def test_a_service_that_hangs_has_failed(answer):
    async with server_that(sends(answer)) as port:
        url = f"http://127.0.0.1:{port}/"
        with pytest.raises(ProviderFailed, match="no answer in time"):
            await log_in({"auth_http_user_path": url, "auth_provider_timeout_ms": 100})
