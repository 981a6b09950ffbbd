"""Asks the cluster what the changes together would refuse or delete, and orders them."""
