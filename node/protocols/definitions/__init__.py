"""Makes a cluster match definitions, for `quorumq definitions` and for imports from RabbitMQ.

planner.py runs the changes, in the order that ordering.py finds. The other modules implement its
`Kind` for what both formats have, and node/cli/definitions/ for the rest.
"""
