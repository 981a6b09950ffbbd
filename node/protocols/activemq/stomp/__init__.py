"""Serves STOMP 1.0, 1.1 and 1.2 as ActiveMQ Classic does, over TCP and WebSocket."""
