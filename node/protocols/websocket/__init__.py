"""Carries a protocol over WebSocket, for STOMP and MQTT."""
