"""Supplies the clients and the servers of features/ordinary_day.py."""
