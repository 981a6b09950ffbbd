"""Converts RabbitMQ's JSON for policies, permissions and passwords.

The management API and the import of definitions both use it.
"""
