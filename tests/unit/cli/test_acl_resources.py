"""Tests how `quorumq acl` names MQTT topics and Redis channels."""

import inspect

import click
import pytest

from node.cli.security.acls import _resource


def resource(**given):
    absent = dict.fromkeys(inspect.signature(_resource).parameters) | {"cluster": False}
    return _resource(**absent | given)["topic"]


def test_a_filter_or_a_channel_is_in_the_given_or_the_default_namespace():
    assert resource(mqtt_topic="a/${user}/#") == "mqtt-topic:default/a/${user}/#"
    assert resource(redis_channel="a*", namespace="shop") == "redis-channel:shop/a*"


@pytest.mark.parametrize(
    "other",
    [
        {"namespace": ""},
        {"namespace": "a/b"},
        {"topic": "a"},
        {"redis_channel": "a"},
        {"cluster": True},
    ],
)
def test_a_filter_excludes_other_resources(other):
    with pytest.raises(click.UsageError):
        resource(mqtt_topic="#", **other)
