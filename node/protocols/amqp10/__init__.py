"""Serves AMQP 1.0 on the AMQP port. `termini.py` joins the protocol to the broker."""
