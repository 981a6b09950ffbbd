"""Tests the image as a real builder makes it."""
