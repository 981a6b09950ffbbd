"""Keeps the last retained message of each MQTT topic, and finds those that a filter matches."""
