"""How a node founds, finds, joins and leaves a cluster."""
