"""The requests that clients send to nodes, and their replies, with one module per topic."""
