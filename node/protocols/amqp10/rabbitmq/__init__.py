"""Serves the addresses and management operations of RabbitMQ's AMQP 1.0 clients."""
