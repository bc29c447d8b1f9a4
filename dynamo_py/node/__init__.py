"""Assembles a node from its parts, and runs one or more nodes as processes.

node, parts                                    start here: `Node._assemble`, and its parts
connections, coordinators, background          build the ports and links, coordinators and loops
client_service, peer_service, replica_service  build the handlers of requests
optional_modules                               imports the modules that only some nodes need
process, systemd/, readiness, start_check      run one node as a process or a service
processes, process_configs, surplus_nodes      run several nodes on one machine
reports, vitals/, connection_problems          stats, and measurements for `doctor`
salvage                                        rebuilds a damaged data directory
"""
