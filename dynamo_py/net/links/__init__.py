"""Links (connections that carry concurrent requests), and how they are opened and accepted.

link, trio_link, handshake        start here: one link, and its tasks in trio
dialing, destination, on_demand   the rules for dialing, reconnecting and closing idle links
outgoing_links, links, bulk_link  apply those rules; a second link for background records
listener, incoming_links          accept links
latencies, transit_delay, intake  detect slow nodes and delayed frames
"""
