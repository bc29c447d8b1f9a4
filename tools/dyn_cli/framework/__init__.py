"""The parts that all commands share: options, connecting, output and exit statuses."""
