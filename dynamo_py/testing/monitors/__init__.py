"""Monitors watch the nodes of a running simulation, and detect violations as they happen.

A checker detects a violation only if it affects a client's result or the final state. A monitor
detects it as soon as a client could have been affected. Monitors run no tasks and draw no random
numbers, so they do not change the course of a simulation.

Start with `durability` and `reads`. `ownership`, `replies` and `reserve` check one rule each.
"""
