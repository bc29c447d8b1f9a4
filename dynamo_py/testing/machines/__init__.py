"""Simulated machines: virtual time, clocks, disks, the network, and the hosts that use them.

virtual_time, hosts, process_loop  start here: time, one host, and its event loop
network, geography, bottleneck     connections, regions and bandwidth
disk, engine, pages, reads         storage, with crashes, damage and slow reads
processor, metering, turns         the CPU cost of work, for overload
clocks, older_release              faulty clocks; nodes of an earlier release
"""
