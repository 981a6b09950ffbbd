"""Makes a cluster match definitions, for `quorumq definitions` and for imports from RabbitMQ.

planner.py is independent of what is defined. The other modules implement its `Kind` for
what both formats have, and node/cli/definitions/ for the rest.
"""
