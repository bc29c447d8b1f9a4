"""Copies the intact rows out of a damaged store, without opening it with SQLite."""
