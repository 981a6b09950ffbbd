"""Tests the forms of `host:port` that nodes accept."""

import pytest

from cluster.addresses import address_of, host_of, is_loopback, with_port


@pytest.mark.parametrize(
    ("endpoint", "address", "is_local"),
    [
        ("Broker.Example:9400", ("Broker.Example", 9400), False),
        ("LocalHost:0", ("LocalHost", 0), True),
        (":9400", ("", 9400), False),
        ("*:9400", ("*", 9400), False),
        ("0.0.0.0:9400", ("0.0.0.0", 9400), False),
        ("[::]:9400", ("::", 9400), False),
        ("[::1]:9400", ("::1", 9400), True),
        ("::1:9400", ("::1", 9400), True),
        ("[fe80::1%eth0]:9400", ("fe80::1%eth0", 9400), False),
        ("[127.0.0.1]:9400", ("127.0.0.1", 9400), True),
    ],
)
def test_forms(endpoint, address, is_local):
    assert address_of(endpoint) == address
    assert is_loopback(endpoint) == is_local


def test_another_port_keeps_the_spelling_of_the_host():
    assert with_port("[::1]:1", 2) == "[::1]:2"
    assert with_port("Broker:1", 2) == "Broker:2"


def test_a_disabled_listener_has_no_host_and_no_address():
    assert host_of("") == ""
    with pytest.raises(ValueError, match="invalid literal"):
        address_of("")
