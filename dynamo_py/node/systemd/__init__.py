"""Running as a systemd service of ``Type=notify``: readiness, the watchdog and exit statuses."""
