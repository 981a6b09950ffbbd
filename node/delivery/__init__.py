"""Delivers the records of subscriptions. `service` is the entry point for queues and streams."""
