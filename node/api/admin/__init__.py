"""AdminService, by job: topics.py, subscriptions.py, partitions.py, cluster.py, operations.py,
leaders.py; service.py puts them together. limits.py: what GetCluster tells of limits."""
