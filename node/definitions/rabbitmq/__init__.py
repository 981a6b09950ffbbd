"""Recreates the topology of a RabbitMQ definitions file, for the command line and the HTTP API.

definitions.py reads the file, plan.py translates it without a cluster, with the help of policies.py
and access.py, and applying.py and storing_policies.py pass it to the planner
(plan/planner.py). report.py collects what became of each item.
"""
