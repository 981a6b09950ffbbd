"""Implements queue subscriptions, whose consumers share records.

Requests pass from `session` (the serving node) to `leader` (the partition leader), which consults
`scheduling`.
"""
