"""Connects MQTT topics to ordinary topics and exchanges, in both directions."""
