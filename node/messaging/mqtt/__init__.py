"""Implements the sessions, subscriptions and retained messages of MQTT clients."""
