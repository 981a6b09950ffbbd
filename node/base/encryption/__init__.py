"""Provides the keys and the cipher with which data is encrypted at rest."""
