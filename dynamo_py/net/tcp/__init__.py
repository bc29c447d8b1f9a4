"""TCP sockets, and the environment that gives a real process its network, clock and threads."""
