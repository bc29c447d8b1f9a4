"""The `backup` and `restore` commands.

Start with `backup` and `restore`. `restore_job` runs a restore, and ``*_report`` summarize both.
"""
