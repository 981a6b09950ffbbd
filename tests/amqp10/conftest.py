"""Provides the cluster that the tests share."""

from tests.integration.forks import forked_nodes
from tests.real_nodes import client, cluster, cluster_fixture, in_one_event_loop, name

__all__ = ["client", "cluster", "forked_nodes", "name"]

pytest_collection_modifyitems = in_one_event_loop(__file__)

shared_cluster = cluster_fixture(
    amqp=True, settings={"amqp_product_name": "RabbitMQ"}, scope="session"
)
