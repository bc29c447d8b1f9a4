"""The storage engines: a commit log in front of SQLite tables, and an in-memory engine."""
