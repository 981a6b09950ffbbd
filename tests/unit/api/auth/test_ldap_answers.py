"""Whatever a directory answers, only a success at every step logs in, and then with all groups."""

import asyncio
import random
import ssl
from contextlib import closing, suppress

import pytest
import sansldap
from sansldap import LDAPResultCode
from sansldap._messages import PackingOptions

from node.api.auth.credentials import Password
from node.api.auth.providers.provider import LoginDenied, ProviderFailed, tls_context
from tests.logins.providers import provider_with

ALICE = "uid=alice,ou=people"
PARENTS = {ALICE: "cn=writers,ou=groups", "cn=writers,ou=groups": "cn=staff,ou=groups"}
CODES = (*range(1, 130), 255, 256, 4096, 16654, 2**31 - 1, 2**32, -1, -256)
FAULTS = ("code", "code", "code", "other kind", "other id", "cut", "noise")


class FaultyDirectory:
    """Answers correctly, except for the request with the number `faulty_step`."""

    def __init__(self, rng):
        self._rng = rng
        self.faulty_step = rng.randrange(11)
        self.steps = 0
        self.has_checked_password = False

    async def serve(self, reader, writer):
        server = sansldap.LDAPServer()
        with closing(writer), suppress(OSError):
            while data := await reader.read(4_096):
                for request in server.receive(data):
                    fault = self._rng.choice(FAULTS) if self.steps == self.faulty_step else None
                    self.steps += 1
                    writer.write(self._answer(server, request, fault))
                    if fault in ("cut", "noise"):
                        return

    def _answer(self, server, request, fault):
        number = request.message_id
        code = LDAPResultCode(self._rng.choice(CODES) if fault == "code" else 0)
        is_bind = isinstance(request, sansldap.BindRequest)
        if is_bind:
            self.has_checked_password |= request.name == ALICE
            server.bind_response(number, result_code=code)
        else:
            self._send_entries(server, request)
            server.search_result_done(number, result_code=code)
        answer = server.data_to_send()
        success = sansldap.LDAPResult(LDAPResultCode.SUCCESS, "", "", None)
        match fault:
            case "other kind" if is_bind:
                return sansldap.SearchResultDone(number, [], success).pack(PackingOptions())
            case "other kind" | "other id":
                return sansldap.BindResponse(number + 1, [], success, None).pack(PackingOptions())
            case "cut":
                return answer[: self._rng.randrange(len(answer))]
            case "noise":
                return self._rng.randbytes(self._rng.randrange(100))
        return answer

    def _send_entries(self, server, request):
        if request.base_object != "ou=groups":
            name = sansldap.PartialAttribute("uid", [b"alice"])
            server.search_result_entry(request.message_id, ALICE, [name])
            return
        for member in request.filter.filters:
            if not isinstance(member, sansldap.FilterEquality):
                continue  # There are no POSIX groups.
            if parent := PARENTS.get(member.value.decode()):
                server.search_result_entry(request.message_id, parent, [])


async def groups_from(directory, settings):
    async with await asyncio.start_server(directory.serve, "127.0.0.1", 0) as server:
        url = f"ldap://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        provider = provider_with(settings | {"ldap_servers": url})
        try:
            return (await provider.log_in(Password("alice", "secret"), print)).groups
        except LoginDenied, ProviderFailed:
            return None
        finally:
            server.close_clients()  # The exit would wait until the idle connection expires.


@pytest.fixture(autouse=True)
def without_system_certificates(monkeypatch):
    """Loading them would take most of the time."""
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *_: None)


@pytest.mark.parametrize("way", ["search", "pattern", "pattern without service account"])
async def test_only_a_success_at_every_step_logs_in(tmp_path, way):
    (tmp_path / "password").write_text("service")
    settings = {"ldap_group_base": "ou=groups"}
    if way == "search":
        settings["ldap_user_base"] = "ou=people"
    else:
        settings["ldap_user_dn"] = "uid=${username},ou=people"
    if "without" not in way:
        settings |= {"ldap_bind_dn": "cn=service", "ldap_bind_password_file": tmp_path / "password"}
    outcomes = set()
    for seed in range(100):
        directory = FaultyDirectory(random.Random(seed))
        groups = await groups_from(directory, settings)
        if directory.steps > directory.faulty_step:
            assert groups is None, seed
        else:
            assert groups == ("group:ldap:staff", "group:ldap:writers"), seed
            assert directory.has_checked_password
        outcomes.add(groups)
    assert len(outcomes) == 2


def test_the_strict_default_of_newer_pythons_is_not_used(monkeypatch):
    strict = ssl.create_default_context()
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda cafile: strict)
    context = tls_context(None)
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
