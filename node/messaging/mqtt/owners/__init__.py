"""Gives each MQTT client id at most one connection in the cluster, and publishes wills.

service.py      what connections call, and the terms of the partitions that are led here
lease.py        a node's claims in one partition, and the lease under which it holds them
coordinator.py  a partition's leader: granting leases and deciding the order of claims
duties.py       publishing wills, and closing the sessions of lost connections
rows.py         writing a leader's decisions to its partition
"""
