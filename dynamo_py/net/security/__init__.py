"""Issues, loads and checks certificates and keys, and decides which connections a node accepts.

node_security, secure_transport      start here: a node's certificates, and TLS on its transport
node_keys, certificates, node_names  read certificates, and decide which identify a node
authority, private_files             issue certificates, and keep keys private
exposure                             warns about an unprotected node
"""
