"""Logging, tracing and histograms, which let operators observe a running process.

log, repeated_lines, output     start here: structured logs, and non-blocking output
deferred_log                    keeps an application's log handlers out of a node's threads
tracing, unexpected_errors      hooks for tracing; handling bugs
histogram, rankings, job_meter  statistics
table_usage                     reports how full the bounded tables in memory are
printable, shell                escape and shorten quoted input; quote suggested commands
"""
