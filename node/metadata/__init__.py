"""What a node knows of topics and of who leads their partitions.

partition_router.py   who leads, and asking that node
catalog.py            what node/ keeps in the controller's catalog: topics, subscriptions, producers
apply_topics.py       what the commands on them do (commands.py) to their rows (model.py, tables.py)
apply_security.py     the same for users, tokens, ACLs and quotas (security_*.py)
apply_objects.py      the same for catalog objects (object_*.py), which objects.py reads and writes
apply_routing.py      the same for exchanges and bindings (routing_*.py)
endpoints.py          the advertised addresses of protocol listeners
names.py              valid topic names for the names of other protocols
catalog_codec.py      how all of it is stored
catalog_access.py     asking and changing it, for the services
topic_settings.py     what a topic's settings mean; subscription_settings.py: a subscription's
record_filter.py      which records a subscription wants, by their keys and headers
service.py            GetMetadata
"""
