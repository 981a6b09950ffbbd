"""Coordinates Kafka's groups: classic groups, consumer groups (KIP-848) and share groups (KIP-932).

These terms are used throughout:

- A group's *key* is its escaped name, which is also the name of its subscription on each topic.
- A *shard* is the Raft group that stores a group's members. A *term* is the time for which one node
  coordinates the groups of one shard.
- A group's *machine* holds its members and does no I/O. A `HostedGroup` saves it.
- A *native consumer* uses a group's subscription directly, without being a member.
"""
