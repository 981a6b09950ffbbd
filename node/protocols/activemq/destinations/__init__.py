"""Maps the destinations of ActiveMQ to queues and topics, for both of its protocols."""
