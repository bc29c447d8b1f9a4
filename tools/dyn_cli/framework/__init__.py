"""Code that all commands share: options, connections, output and exit statuses."""
