"""Checks which unfinished handshakes a node ends when a CA is removed."""

import asyncio
import socket

import pytest

from node.base.tls.directory import TlsDirectory
from tests.tls_files import terminator


@pytest.mark.parametrize(("port", "is_ended"), [("http", False), ("peer", True)])
async def test_only_handshakes_that_check_a_certificate_are_ended(tmp_path, port, is_ended):
    directory = TlsDirectory(tmp_path / "tls")
    directory.initialize({})
    directory.rotate_authority()
    tls = terminator(directory, 1)
    stream = getattr(tls, f"accept_{port}")(asyncio.Protocol(), b"")
    ours, theirs = socket.socketpair()
    with theirs:
        await asyncio.get_running_loop().connect_accepted_socket(lambda: stream, ours)
        directory.retire_authorities()
        await tls.reload()
        assert len(tls.material.authorities) == 1
        assert stream.is_closing() == is_ended
        stream.abort()
