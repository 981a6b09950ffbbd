"""Decides what is wrong with a cluster, and what to do about it.

Each problem has one rule, in this package. The responses of GetCluster, GetStatistics and the calls
about mirrors carry the results. The console, `quorumq cluster health` and the metric
`quorumq_problem`, on which alerts are based, only show them.
"""
