"""Finds damage in the stored data, reports it, and repairs what other data can replace."""
