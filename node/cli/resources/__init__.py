"""Implements the commands for topics, subscriptions, queues, exchanges and schedules."""
