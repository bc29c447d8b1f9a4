"""Copies the intact rows out of a damaged store, without changing its files."""
