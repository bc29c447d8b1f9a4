"""The storage engines: a commit log in front of SQLite tables, and an engine in memory."""
