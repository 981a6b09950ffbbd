"""Reads the headers of CONNECT, and negotiates the version and the heartbeats."""

from __future__ import annotations

import re
from typing import NamedTuple

from node.api.auth.credentials import Credentials
from node.protocols.activemq.stomp.frames import FatalError, Frame, Version, quoted
from node.protocols.connection.login import credentials_of

HEARTBEAT_MS_MIN = 100
_HEARTBEATS = re.compile(r"\s*([0-9]{1,12})\s*,\s*([0-9]{1,12})\s*")


class Heartbeats(NamedTuple):
    """Holds the intervals from the node's point of view. 0 means no heartbeats."""

    send_ms: int = 0
    receive_ms: int = 0


def version_of(frame: Frame) -> Version:
    text = frame.headers.get("accept-version", Version.V1_0)
    accepted = [one.strip() for one in text.split(",")]
    if not (common := [version for version in Version if version in accepted]):
        raise FatalError(
            f"Invalid Protocol version {quoted(text)}, supported versions are: {','.join(Version)}"
        )
    return max(common)


def heartbeats_of(frame: Frame) -> Heartbeats:
    """Grants what the client asks for, as ActiveMQ does."""
    text = frame.headers.get("heart-beat", "0,0")
    if (found := _HEARTBEATS.fullmatch(text)) is None:
        raise FatalError(f"Invalid heart-beat header: {quoted(text)}")
    receive_ms, send_ms = (int(ms) and max(int(ms), HEARTBEAT_MS_MIN) for ms in found.groups())
    return Heartbeats(send_ms, receive_ms)


def credentials_in(frame: Frame) -> Credentials | None:
    user = frame.headers.get("login", "")
    password = frame.headers.get("passcode", "")
    return credentials_of(user, password) if user or password else None


def connected_headers(
    frame: Frame, version: Version, heartbeats: Heartbeats, session: str, server_version: str
) -> dict[str, str]:
    headers = {
        "version": version.value,
        "session": session,
        "server": f"quorumq/{server_version}",
        "heart-beat": f"{heartbeats.send_ms},{heartbeats.receive_ms}",
    }
    if (request := frame.headers.get("request-id", frame.headers.get("receipt"))) is not None:
        headers["response-id"] = headers["receipt-id"] = request
    return headers
