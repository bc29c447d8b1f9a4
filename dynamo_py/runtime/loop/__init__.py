"""The event loop of nodes and clients, with its timers, signals and clock.

phases, event_loop, task_reader        start here: one iteration, and its driver on real sockets
timers, signal, turnstile, real_clock  waiting and waking
read_threads, uring, garbage           disk reads, fsync and garbage collection
"""
