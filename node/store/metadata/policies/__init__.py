"""Derives the settings that policies give to queues, topics and exchanges.

A policy is a catalog object, and nothing is written to the rows that it matches. Every node derives
the same values from its catalog, so a change takes one entry however many resources it affects, and
a new resource is never without its policy.
"""
