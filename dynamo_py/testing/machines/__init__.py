"""Simulated machines: virtual time, clocks, disks, the network, and the hosts that use them."""
