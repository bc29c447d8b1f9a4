"""The network layer: links between nodes and clients, their security, and the admission policy.

links/      start here: concurrent requests on a connection, dialing, and the latency of peers
tcp/, tls/  the sockets and the encryption below a link
security/   certificates, and warnings about an unprotected node
admission   the policy for overload and load shedding
"""
