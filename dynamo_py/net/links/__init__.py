"""Links: connections that carry many requests, with their handshake, dialing and listening."""
