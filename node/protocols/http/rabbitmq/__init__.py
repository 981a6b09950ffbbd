"""Serves the part of RabbitMQ's management HTTP API that monitoring and scaling tools use."""
