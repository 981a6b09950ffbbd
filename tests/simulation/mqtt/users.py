"""Sets up a cluster whose MQTT clients log in as users with rights."""

import pytest

from node.api.auth.options import AuthMode
from tests.simulation.api.secured import Secured
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.mqtt.harness import with_mqtt

NOT_AUTHORIZED, QUOTA_EXCEEDED = 0x87, 0x97
OWN, ALL = "mqtt-topic:default/dev/${client_id}/#", "mqtt-topic:default/#"


class Site(Secured):
    def login(self, user):
        secret = ROOT_TOKEN if user == "root" else self.tokens[user].secret
        return {"user": ":token", "password": secret}

    def connect(self, user, client_id, **options):
        return self.cluster.connect(client_id, **self.login(user), **options)

    def resume(self, user, client_id):
        return self.cluster.resume(client_id, **self.login(user))


@with_mqtt(auth=AuthMode.REQUIRED).extend
async def with_mqtt_users(cluster):
    yield Site(cluster)


async def refusal(connecting):
    with pytest.raises(MqttFailure) as failure:
        await connecting
    return failure.value.reason


async def topics(client):
    return [message.topic for message in await client.take_within(0.5)]
