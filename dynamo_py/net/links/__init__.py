"""Links (connections that carry concurrent requests), and how they are opened and accepted."""
