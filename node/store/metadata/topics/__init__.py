"""Defines the catalog of topics, subscriptions and producers, and interprets their settings."""
