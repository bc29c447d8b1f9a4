"""Running as a systemd service of ``Type=notify``: readiness, the watchdog and exit statuses.

Start with `service`, which makes the decisions. `notifications` has the protocol.
"""
