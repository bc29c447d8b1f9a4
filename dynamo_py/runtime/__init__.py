"""The runtime below nodes and clients: event loop, logs, clocks, threads and process limits.

environment                        start here: a node's interfaces to the outside world
loop/                              the event loop, its phases and its timers
observability/                     logs, tracing, histograms, and quoting in messages
application/                       sharing a process with an application, up to its exit
process_limits, memory_limits      the limits of this process
cpu_quota, machine_usage           its CPU quota, and the load of its machine
setting_values                     the types and parsers of settings
subscribers                        events for the parts of a node that are constructed later
backoff, token_bucket, fair_queue  general tools, as are most of the remaining modules
"""
