"""Reads and shows headers whose type matters, as it does to a headers exchange."""

from __future__ import annotations

import json
from collections.abc import Iterable

import click

from node.cli.framework.output import shown
from node.cli.framework.session import parse_pairs
from quorumq import Header
from quorumq.records import decoded_header
from quorumq.v1 import records_pb2

HELP = "NAME=TEXT, or NAME:=JSON for a number, true, false or null. Can be repeated."


def parse_typed_pairs(pairs: tuple[str, ...], *, option: str) -> list[Header]:
    """Raises click.BadParameter."""
    headers = []
    for name, text in parse_pairs(pairs, option=option):
        if not name.endswith(":"):
            headers.append(Header(name, text))
            continue
        try:
            value = json.loads(text)
        except ValueError, RecursionError:
            value = []
        if isinstance(value, list | dict):
            problem = f"{text!r} is not a number, true, false, null or a quoted string"
            raise click.BadParameter(problem, param_hint=option)
        headers.append(Header(name.removesuffix(":"), value))
    return headers


def shown_pairs(headers: Iterable[records_pb2.Header]) -> str:
    return " ".join(
        f"{name}={shown(value) if value else ''}"
        if isinstance(value, str | bytes)
        else f"{name}:={json.dumps(value)}"
        for name, value, _ in map(decoded_header, headers)
    )
