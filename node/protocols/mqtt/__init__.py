"""Serves MQTT 3.1.1 and 5.0 over TCP and WebSocket. It keeps no durable state."""
