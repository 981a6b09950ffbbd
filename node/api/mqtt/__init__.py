"""Offers MQTT sessions to the adapter, with their rights and quotas."""
