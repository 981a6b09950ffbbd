"""Parallel test workers draw their ports from separate ranges."""

import pytest

from node.local_node import PORT_SHARE_VARIABLE, free_ports


def test_shares_do_not_overlap(monkeypatch: pytest.MonkeyPatch) -> None:
    ports = []
    for index in range(3):
        monkeypatch.setenv(PORT_SHARE_VARIABLE, f"{index}/3")
        ports += sorted(free_ports(20))
    assert ports == sorted(set(ports))


def test_successive_calls_return_different_ports(monkeypatch):
    monkeypatch.setenv(PORT_SHARE_VARIABLE, "0/100")
    assert len({free_ports(1)[0] for _ in range(60)}) == 60
