"""Checks how commands translate and show names, durations and sizes."""

from __future__ import annotations

import sys

import click
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from node.base.rpc.errors import RequestRefused
from node.base.rpc.readable_names import readable
from node.cli.framework.configs import settings_given
from node.cli.framework.given_names import (
    acl_pattern,
    given_pattern,
    subscription_candidates,
    topic_candidates,
)
from node.cli.framework.numbers import Milliseconds
from node.cli.framework.output import Output, shown_field
from node.store.metadata.topics.names import escape
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import QueueConfig


@pytest.mark.parametrize(
    ("typed", "candidates"),
    [
        ("orders", ["orders"]),
        ("mail:outbound", ["mail.3Aoutbound.esc"]),
        ("shop/orders", ["shop/orders", "shop.2Forders.esc"]),
        ("_x", ["_x", ".5Fx.esc"]),
        ("", [""]),
        ("x" * 1001, ["x" * 1001]),
    ],
)
def test_a_valid_name_takes_precedence(typed, candidates):
    assert topic_candidates(typed) == candidates


def test_a_slash_may_belong_to_a_queue_or_a_virtual_host():
    assert topic_candidates("default/a/b")[0] == "default/a.2Fb.esc"
    assert topic_candidates("/prod/a:b")[0] == ".2Fprod.esc/a.3Ab.esc"
    assert topic_candidates("//jobs")[0] == "default/jobs"
    assert "shop.2Feu.esc/jobs" in topic_candidates("shop/eu/jobs")
    assert subscription_candidates("a/b") == ["a.2Fb.esc"]


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        *((same, same) for same in ("*", "*/*", "shop/*", "orders.*", "_x*", "a*b")),
        ("mail:*", "mail.3A*"),
        ("/prod/a.b:*", ".2Fprod.esc/a.2Eb.3A*"),
        ("/prod/*", ".2Fprod.esc/*"),
    ],
)
def test_acl_patterns_are_escaped_only_where_they_must_be(typed, stored):
    assert acl_pattern(typed) == stored
    assert readable(given_pattern(stored)) == typed


@given(st.text(min_size=1, max_size=15).filter(str.isprintable))
def test_an_escaped_name_is_shown_as_given_and_can_be_typed_again(name):
    assert readable(f"no topic default/{escape(name)}.") == f"no topic default/{name}."
    assert f"default/{escape(name)}" in topic_candidates(f"default/{name}")


@pytest.mark.parametrize(
    "name", ["a.esc", "a.3Ab.escape", "a.3Ab.esc.v2", "v1.a.3Ab.esc", ".FF.esc"]
)
def test_the_own_name_of_a_topic_stays(name):
    assert readable(name) == name


@pytest.mark.parametrize("lead", ["", "a", "aa"])
def test_a_hashed_name_is_looked_up_or_abbreviated(lead):
    name = lead + "ü" * 120
    assert readable(escape(name), lambda _, start: name if name.startswith(start) else None) == name
    assert readable(escape(name)).startswith(lead + "ü" * 21)
    assert ".sha" not in readable(escape(name))


def test_errors_name_queues_as_given_without_control_characters():
    assert RequestRefused("BAD_NAME", f"x {escape('a:b')}").error.message == "x a:b"
    assert readable(escape("a\n\x1bb")) == r"'a\n\x1bb'"


@pytest.mark.parametrize(
    ("field", "value", "text"),
    [
        ("retention_ms", 604_800_000, "7d"),
        ("retry_delay_ms_max", 90_000, "90s"),
        ("oldest_unsettled_ms", 5_412_345, "1.5h"),
        ("retention_bytes", 10**9, "1 GB"),
        ("length_bytes_max", 2 << 20, "2 MiB"),
        ("stored_bytes", 1_234_567, "1.2 MiB"),
        ("backlog_records", 1_234, "1,234"),
        ("policy", {"message_ttl_ms": 3_600_000}, "message_ttl_ms 1h"),
        ("dead_letter_topic", "default/a.3Ab.esc", "default/a:b"),
        ("value", b"a.3Ab.esc", "a.3Ab.esc"),
    ],
)
def test_tables_show_units_and_given_names(field, value, text):
    assert shown_field({field: value}, field) == text


@given(st.integers(0, 10**12))
@example(0)
def test_a_shown_setting_can_be_typed_again(ms):
    text = shown_field({"lease_ms": ms}, "lease_ms")
    assert settings_given(SubscriptionConfig, (f"lease_ms={text}",), {}) == {"lease_ms": ms}
    assert Milliseconds(0).convert(text, click.Option(["--lease-ms"]), None) == ms


def test_unlimited_is_rejected_where_zero_is_the_strictest_limit():
    with pytest.raises(click.BadParameter):
        settings_given(QueueConfig, ("length_max=unlimited",), {})
    with pytest.raises(click.BadParameter):
        Milliseconds(0).convert("unlimited", click.Option(["--message-ttl-ms"]), None)


def test_long_names_leave_the_figures_on_the_screen(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    row = {"topic": "t" * 255, "group": "g" * 255, "ready": 123_456_789, "age_ms": 90_000}
    Output("table").items([row], [(key, key) for key in row])
    lines = click.unstyle(capsys.readouterr().out).splitlines()
    assert max(map(len, lines)) <= 80
    assert any("123,456,789" in line and "1.5m" in line for line in lines)
