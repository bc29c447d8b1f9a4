"""Migrations of the placement in clusters that older releases have created."""
