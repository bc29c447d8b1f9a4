"""The HTTP server, and the parts that all routes share.

server, routes, resource          start here: dispatch a request; declare a route
node_api, parameters, failures    a handler's access to the node, its input and its errors
guard, logins, rights             access control
shedding, backlog, event_streams  limits on requests, connections and server-sent events
"""
