"""Tests how `quorumq acl` names MQTT topics and Redis channels."""

import inspect

import click
import pytest

from node.cli.security.acls import _resource, _warn_of_mistakes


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
        {"topic": "a"},
        {"redis_channel": "a"},
        {"cluster": True},
    ],
)
def test_a_filter_excludes_other_resources(other):
    with pytest.raises(click.UsageError):
        resource(mqtt_topic="#", **other)


def test_a_missing_resource_is_answered_with_every_kind():
    with pytest.raises(click.UsageError, match="--mqtt-topic and --redis-channel"):
        resource()


@pytest.mark.parametrize(
    ("topic", "mqtt_topic", "advice"),
    [
        ("devices/#", None, "--mqtt-topic"),
        (None, "devices/%c/#", "${client_id}"),
        (None, "devices//#", "single quotes"),
        (None, "devices/", "single quotes"),
        ("shop/orders.*", None, ""),
        (None, "/devices/${client_id}/#", ""),
    ],
)
def test_only_a_likely_mistake_gets_a_warning(capsys, topic, mqtt_topic, advice):
    _warn_of_mistakes(topic, mqtt_topic)
    warning = capsys.readouterr().err
    assert advice in warning if advice else not warning
