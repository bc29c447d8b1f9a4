"""Commands that inspect and change a cluster."""
