"""Connects a running node to the engine. node/server/ passes these to the adapters below."""
