"""Issues, loads and checks certificates and keys, and decides which connections a node accepts."""
