"""Delivers messages to the subscribers that are connected now, on any node, without a log."""
