"""Handles requests from other nodes."""
