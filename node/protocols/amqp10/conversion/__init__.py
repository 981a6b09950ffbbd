"""Converts messages between AMQP 1.0, their stored form, AMQP 0-9-1 and JMS."""
