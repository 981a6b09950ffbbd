"""Tests of data and programs from earlier releases, which are built from the git history."""
