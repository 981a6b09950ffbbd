"""Defines and applies the catalog commands that restore a backup."""
