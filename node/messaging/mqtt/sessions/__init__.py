"""Implements the MQTT sessions that outlive their connections."""
