"""Hosts many partitions in one Raft group, and loads each only while it is in use."""
