"""Code that all commands share: options, connections, output and exit statuses.

command, connection, options  start here: the base classes, and running a command's requests
rules, checks                 how each option treats repetition and empty values
output, terminal, failures    results, progress lines and exit statuses
"""
