"""Founding, finding, joining and leaving a cluster."""
