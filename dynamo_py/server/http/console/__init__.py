"""The web console at ``/``: its static files, and the JSON routes that supply its data.

The files in ``static`` are served unchanged. The console reads and changes everything through the
node's ordinary requests, with the rights of the logged-in user.

Start with `files` and `page`. The views get their data from `cluster`, `members`, `requests`,
`buckets`, `browsing` and `objects`.
"""
