"""Assembles a node from its parts, and runs one or more nodes as processes."""
