"""Runs scenarios that log in with passwords, on a cluster that requires authentication."""

import asyncio
import itertools

import pytest

from node.api.auth import scram
from node.api.auth.credentials import Origin
from node.api.context import RequestContext
from quorumq.v1 import security_pb2 as pb

_connections = itertools.count()


@pytest.fixture(name="hashed")
def hashed_fixture(monkeypatch):
    """Lists what would have run in a thread, which virtual time would outrun."""
    calls = []

    async def at_once(function, *arguments):
        calls.append(function)
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", at_once)
    monkeypatch.setitem(scram.make_verifier.__kwdefaults__, "iterations", 2)
    return calls


def connection(credentials):
    """Returns the context of a new connection. All of them share one address."""
    origin = Origin("192.0.2.1", str(next(_connections)))
    return RequestContext(origin=lambda: origin, credentials=lambda: credentials)


async def who(api, credentials):
    return (await api.security.who_am_i(pb.WhoAmIRequest(), connection(credentials))).principal
