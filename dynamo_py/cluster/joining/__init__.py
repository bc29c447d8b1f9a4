"""Founding, finding, joining and leaving a cluster.

founding, founder_election, joining  start here: how a node obtains the cluster state
seeds, discovery, address_book       find the other members
ports, certified_address             the address that a node advertises
handshakes                           detects a changed address or a copied data directory
removal, second_cluster              stop a removed node, or an accidental second cluster
strangers                            detects a rollback to before the second machine's join
"""
