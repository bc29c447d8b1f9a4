"""Chooses the replicas to ask, sends them requests, and counts their answers.

quorum, peers        start here: count replies towards R and W; send the requests
hedging, backlogs    when a get asks more replicas; late and silent replicas
arcs, tallies, cuts  read many partitions at once; count keys; read a consistent cut
in_flight            tracks unfinished work and unread messages
"""
