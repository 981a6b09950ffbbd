"""Calls the admin services of a simulated cluster as an unrestricted user."""

from quorumq.v1 import admin_pb2 as pb

NAME = "default/s"


class Call:
    restricted_user = ""

    def time_remaining(self):
        return 30.0

    def client_host(self):
        return ""

    def may_list(self, topic, subscription=None):
        return True


def admin_of(cluster):
    return next(node for node in cluster.nodes.values() if node.is_up).services._admin


def topic_of(cluster, name=NAME):
    return cluster.brokers()[0].catalog.topic_by_name(name)


async def alter(cluster, name=NAME, *, validate_only=False, **config):
    request = pb.AlterTopicRequest(
        name=name, config=pb.TopicConfig(**config), validate_only=validate_only
    )
    return (await admin_of(cluster).topics.alter_topic(request, Call())).topic
