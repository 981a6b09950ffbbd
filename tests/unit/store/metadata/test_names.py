"""Tests the mapping from the names of other protocols to topic names."""

import itertools

import pytest

from node.base.rpc.errors import RequestRefused
from node.store.metadata.topics.model import is_short_name
from node.store.metadata.topics.names import NAME_BYTES_MAX, escape, unescape


@pytest.mark.parametrize(
    ("name", "escaped"),
    [
        ("orders_1.fifo", "orders_1.fifo"),
        ("_jobs", ".5Fjobs.esc"),
        ("celery@host", "celery.40host.esc"),
        ("a/b.c", "a.2Fb.2Ec.esc"),
        ("a.esc", "a.2Eesc.esc"),
        ("ü", ".C3.BC.esc"),
    ],
)
def test_stored_names_never_change(name, escaped):
    assert (escape(name), unescape(escaped)) == (escaped, name)


def test_every_name_gets_a_valid_one_of_its_own():
    parts = ["", "a", "_", ".", ":", ".3A", "3A", ".esc", ".sha", "\n", "x" * 193]
    names = {"".join(chosen) for chosen in itertools.product(parts, repeat=3)} - {""}
    names |= {escape(name) for name in names}
    escaped = {escape(name): name for name in names}
    assert len(escaped) == len(names)
    for result, name in escaped.items():
        assert is_short_name(result)
        assert not result.startswith("_")
        assert unescape(result) == (None if result.endswith(".sha") else name)


@pytest.mark.parametrize("topic", ["_internal", "a.esc", ".esc", ".FF.esc", ".3a.esc"])
def test_a_topic_name_that_no_name_maps_to_has_no_original(topic):
    assert unescape(topic) is None


@pytest.mark.parametrize("name", ["", "\ud800", "x" * (NAME_BYTES_MAX + 1)], ids=len)
def test_an_impossible_name_is_refused(name):
    with pytest.raises(RequestRefused, match="BAD_NAME"):
        escape(name)
