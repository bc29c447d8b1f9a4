"""Client-side code that takes, checks and restores backups of a running cluster."""
