"""Checks that only `allow` from an HTTP service logs in, and that no tag is lost."""

import asyncio
import random
from contextlib import closing

import pytest

from node.api.auth.credentials import Password
from node.api.auth.options import HttpLoginOptions
from node.api.auth.providers.http import HttpProvider
from node.api.auth.providers.password_guard import PasswordGuard
from node.api.auth.providers.provider import LoginDenied, ProviderFailed

STATUSES = {200: True, 201: True} | dict.fromkeys((202, 206, 299, 302, 401, 404, 500, 999), False)
WORDS = dict.fromkeys((b"allow", b"ALLOW", b" Allow"), True) | dict.fromkeys(
    (b"deny", b"deny allow", b"allowed", b"allow,", b"allow\0", b'"allow"', b"not allow", b"ok"),
    False,
)
TAGS = dict.fromkeys((b"staff", b"Admin", "CAFÉ".encode()), True) | dict.fromkeys(
    ("café".encode("latin-1"), b"staff\0"), False
)


def pick(rng, choices):
    """Returns a part of an answer, which is mostly a valid one, and whether it is."""
    is_valid = rng.random() < 0.8
    return rng.choice([part for part in choices if choices[part] is is_valid]), is_valid


def random_answer(rng):
    """Returns an HTTP response, and its groups if it means yes."""
    status, is_success = pick(rng, STATUSES)
    word, is_allow = pick(rng, WORDS)
    tags = dict(pick(rng, TAGS) for _ in range(rng.randrange(3)))
    body = rng.choice((b" ", b"\t", b"  ")).join((word, *tags)) + rng.choice((b"", b"\r\n"))
    framings = (
        b"Content-Length: %d\r\n\r\n%s" % (len(body), body),
        b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(body), body),
    )
    missing, is_whole = pick(rng, {0: True, 5: False, 8: False})
    response = b"HTTP/1.1 %d X\r\n%s" % (status, rng.choice(framings))
    is_yes = is_success and is_allow and is_whole and all(tags.values())
    groups = {f"group:http:{tag.decode().lower()}" for tag in tags} if is_yes else None
    return response[: len(response) - missing], groups


@pytest.mark.parametrize("seed", [1, 2])
async def test_only_a_complete_allow_logs_in(seed):
    rng = random.Random(seed)
    pending = []

    async def serve(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(pending[-1])

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        options = HttpLoginOptions(user_path=url, method="get", ca_file=None, credentials_file=None)
        provider = HttpProvider(options, timeout_s=60, guard=PasswordGuard())
        logins = 0
        for number in range(100):
            response, expected = random_answer(rng)
            pending.append(response)
            try:
                groups = set(
                    (await provider.log_in(Password("ada", f"secret {number}"), print)).groups
                )
                logins += 1
            except LoginDenied, ProviderFailed:
                groups = None
            assert groups == expected, response
    assert 20 < logins < 80
