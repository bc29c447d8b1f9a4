"""The tools that all background work shares. `dynamo_py.node.background` starts that work.

context        holds the collaborators that most of the work needs
throttle       paces the work, so that it does not slow clients down
rate_control   finds the throttle's rate
supervise      restarts loops that fail
peer_calls     sends requests to other nodes
roll_call      checks that the nodes of a majority still have what they acknowledged
pages          reads a partition page by page
long_jobs      estimates when long jobs will finish
"""
