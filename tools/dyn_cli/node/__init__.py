"""The `node run` command with its settings, and the commands `scrub` and `salvage`.

Start with `run`. `settings` builds its configuration, with the options of `setting_options`.
"""
