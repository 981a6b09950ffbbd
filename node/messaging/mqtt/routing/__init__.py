"""Keeps the subscriptions of persistent sessions and shares, and stores messages for them."""
