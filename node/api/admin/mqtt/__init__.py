"""Serves the RPCs of MqttService."""
